---
# Source: pollux/templates/gateway.yaml
apiVersion: v1
kind: ServiceAccount
metadata: { name: pollux-gateway, namespace: pollux-system }
---
# Source: pollux/templates/operator.yaml
apiVersion: v1
kind: ServiceAccount
metadata: { name: pollux-operator, namespace: pollux-system }
---
# Source: pollux/templates/gateway.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: pollux-gateway }
rules:
  - { apiGroups: [pollux.dev], resources: [protectedsets], verbs: [list, watch] }
---
# Source: pollux/templates/operator.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: pollux-operator }
rules:
  - { apiGroups: [pollux.dev], resources: [protectedsets], verbs: [get, list, watch, patch] }
  - { apiGroups: [pollux.dev], resources: [protectedsets/status], verbs: [patch] }
  - { apiGroups: [apps], resources: [statefulsets], verbs: [get, list, watch, create, patch] }
  - { apiGroups: [""], resources: [services], verbs: [list, watch, create, patch, delete] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch, create, patch, delete] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, watch, create, patch] }
  - { apiGroups: [rbac.authorization.k8s.io], resources: [roles, rolebindings], verbs: [create, patch] }
  - { apiGroups: [""], resources: [serviceaccounts], verbs: [create, patch] }
  - { apiGroups: [""], resources: [secrets], verbs: [create] }
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch, create, patch, delete] }
  # These move data between the claims of a plain workload and a set. The operator cannot delete a claim.
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, watch, create, patch] }
  - { apiGroups: [""], resources: [pods], verbs: [create, delete] }
  - { apiGroups: [apps], resources: [deployments], verbs: [get] }
  # These explain why a pod is not ready.
  - { apiGroups: [""], resources: [pods, events], verbs: [list] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
  # The operator does not use this. It can grant a set's pods only what it has itself.
  - { apiGroups: [pollux.dev], resources: [storerecords], verbs: [get, list, watch, create, update, delete] }
---
# Source: pollux/templates/user-roles.yaml
# Who may edit a namespace's StatefulSets may edit its ProtectedSets.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pollux-edit
  labels: { rbac.authorization.k8s.io/aggregate-to-edit: "true" }
rules:
  - { apiGroups: [pollux.dev], resources: [protectedsets], verbs: [create, update, patch, delete, deletecollection] }
  - { apiGroups: [pollux.dev], resources: [protectedsets/scale], verbs: [get, update, patch] }
---
# Source: pollux/templates/user-roles.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pollux-view
  labels: { rbac.authorization.k8s.io/aggregate-to-view: "true" }
rules:
  - { apiGroups: [pollux.dev], resources: [protectedsets], verbs: [get, list, watch] }

---
# Source: pollux/templates/gateway.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: pollux-gateway }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pollux-gateway }
subjects: [{ kind: ServiceAccount, name: pollux-gateway, namespace: pollux-system }]
---
# Source: pollux/templates/operator.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: pollux-operator }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pollux-operator }
subjects: [{ kind: ServiceAccount, name: pollux-operator, namespace: pollux-system }]
---
# Source: pollux/templates/gateway.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: pollux-gateway, namespace: pollux-system }
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [pollux-gateway-ports], verbs: [list, watch] }
---
# Source: pollux/templates/operator.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: pollux-operator, namespace: pollux-system }
rules:
  - { apiGroups: [""], resources: [pods], verbs: [list, watch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [pollux-gateway], verbs: [get] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [pollux-gateway-ports], verbs: [get, update] }
  - { apiGroups: [""], resources: [configmaps], verbs: [create] }
---
# Source: pollux/templates/gateway.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: pollux-gateway, namespace: pollux-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: pollux-gateway }
subjects: [{ kind: ServiceAccount, name: pollux-gateway, namespace: pollux-system }]
---
# Source: pollux/templates/operator.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: pollux-operator, namespace: pollux-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: pollux-operator }
subjects: [{ kind: ServiceAccount, name: pollux-operator, namespace: pollux-system }]
---
# Source: pollux/templates/gateway.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: pollux-gateway
  namespace: pollux-system
  labels: { app.kubernetes.io/name: pollux, app.kubernetes.io/component: gateway }
spec:
  # The new gateway gets the new clients, and the old one keeps its connections.
  updateStrategy:
    rollingUpdate: { maxSurge: 25%, maxUnavailable: 0 }
  selector:
    matchLabels: { app.kubernetes.io/name: pollux, app.kubernetes.io/component: gateway }
  template:
    metadata:
      labels: { app.kubernetes.io/name: pollux, app.kubernetes.io/component: gateway }
    spec:
      serviceAccountName: pollux-gateway
      imagePullSecrets: []
      priorityClassName: ""
      nodeSelector: {"kubernetes.io/arch":"amd64"}
      tolerations: [{"operator":"Exists"}]
      terminationGracePeriodSeconds: 604800
      enableServiceLinks: false
      containers:
        - name: gateway
          image: "pollux:1.0.0-rc.3"
          imagePullPolicy: IfNotPresent
          command: [/usr/bin/pollux-operator]
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          args: [gateway, --ip=$(POD_IP), --key=/etc/pollux/key.pem]
          env:
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            # The buffers of an idle connection then take no memory (mallopt(3)).
            - { name: MALLOC_MMAP_THRESHOLD_, value: "131072" }
            - { name: MALLOC_MMAP_MAX_, value: "131072" }
          readinessProbe: { tcpSocket: { port: 7879 }, periodSeconds: 2, timeoutSeconds: 5 }
          resources: {"requests":{"cpu":"100m","memory":"64Mi"}}
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
            - { name: key, mountPath: /etc/pollux, readOnly: true }
      volumes:
        - { name: tmp, emptyDir: { medium: Memory } }
        # The operator creates it.
        - { name: key, secret: { secretName: pollux-gateway, items: [{ key: key.pem, path: key.pem }] } }

---
# Source: pollux/templates/operator.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pollux-operator
  namespace: pollux-system
  labels: { app.kubernetes.io/name: pollux, app.kubernetes.io/component: operator }
spec:
  replicas: 1
  # Two versions would undo each other's changes.
  strategy: { type: Recreate }
  selector:
    matchLabels: { app.kubernetes.io/name: pollux, app.kubernetes.io/component: operator }
  template:
    metadata:
      labels: { app.kubernetes.io/name: pollux, app.kubernetes.io/component: operator }
    spec:
      serviceAccountName: pollux-operator
      imagePullSecrets: []
      priorityClassName: ""
      nodeSelector: {"kubernetes.io/arch":"amd64"}
      # A gateway with a new address gets no clients until the operator runs again.
      tolerations:
        - { key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10 }
        - { key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10 }
      containers:
        - name: operator
          image: "pollux:1.0.0-rc.3"
          imagePullPolicy: IfNotPresent
          command: [/usr/bin/pollux-operator]
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          args:
            - run
            - --image=pollux:1.0.0-rc.3
            - --image-pull-policy=IfNotPresent
            - "--registry-env=POLLUX_REGISTRY_TIMEOUT=5s"
          resources: {"requests":{"cpu":"20m","memory":"128Mi"}}
          volumeMounts: [{ name: tmp, mountPath: /tmp }]
      volumes: [{ name: tmp, emptyDir: { medium: Memory } }]

---
# Source: pollux/templates/stale-data.yaml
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
# Source: pollux/templates/stale-data.yaml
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
# Source: pollux/templates/stale-data.yaml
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
# Source: pollux/templates/stale-data.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: owned-claims.pollux.dev }
spec:
  policyName: owned-claims.pollux.dev
  validationActions: [Deny]
  paramRef: { selector: {}, parameterNotFoundAction: Allow }
