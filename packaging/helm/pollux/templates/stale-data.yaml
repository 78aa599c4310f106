# Keeps a plain workload from starting with stale data, or with none, while a ProtectedSet has the current data.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: stale-data.pollux.dev }
spec:
  paramKind: { apiVersion: v1, kind: PersistentVolumeClaim }
  matchConstraints:
    namespaceSelector:
      matchExpressions: [{ key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system] }]
    objectSelector:
      matchExpressions:
        - { key: pollux.dev/set, operator: DoesNotExist }
        - { key: pollux.dev/transfer, operator: DoesNotExist }
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE] }
      - { apiGroups: [apps], apiVersions: [v1], resources: [statefulsets, deployments], operations: [CREATE] }
  variables:
    - { name: owner, expression: "params.metadata.labels['pollux.dev/data-owner']" }
    - { name: isPod, expression: "request.kind.kind == 'Pod'" }
    - { name: pod, expression: "variables.isPod ? dyn(object).spec : dyn(object).spec.template.spec" }
  validations:
    - expression: >-
        (variables.isPod || object.metadata.?name.orValue('') != variables.owner) &&
        !(has(variables.pod.volumes) && variables.pod.volumes.exists(volume,
          has(volume.persistentVolumeClaim) && volume.persistentVolumeClaim.claimName == params.metadata.name))
      messageExpression: >-
        'the ProtectedSet ' + variables.owner + ' has the current data; run `kubectl pollux release ' + variables.owner +
        '` first. The reference of ProtectedSet says under "Data" how to give that data up'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: stale-data.pollux.dev }
spec:
  policyName: stale-data.pollux.dev
  validationActions: [Deny]
  paramRef:
    selector:
      matchExpressions: [{ key: pollux.dev/data-owner, operator: Exists }]
    parameterNotFoundAction: Allow
---
# Keeps a conversion from deleting the claims of a StatefulSet together with that StatefulSet.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: owned-claims.pollux.dev }
spec:
  paramKind: { apiVersion: v1, kind: PersistentVolumeClaim }
  matchConstraints:
    resourceRules: [{ apiGroups: [pollux.dev], apiVersions: ["*"], resources: [protectedsets], operations: [CREATE] }]
  validations:
    - expression: >-
        !has(params.metadata.ownerReferences) || !params.metadata.ownerReferences.exists(owner,
          owner.kind == 'StatefulSet' && owner.name == object.metadata.name)
      messageExpression: >-
        'the claim ' + params.metadata.name + ' would be deleted with its StatefulSet; first set ' +
        'persistentVolumeClaimRetentionPolicy.whenDeleted of the running StatefulSet to Retain'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: owned-claims.pollux.dev }
spec:
  policyName: owned-claims.pollux.dev
  validationActions: [Deny]
  paramRef: { selector: {}, parameterNotFoundAction: Allow }
