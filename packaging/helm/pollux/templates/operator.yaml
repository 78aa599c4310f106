{{ include "pollux.account" (dict "root" . "name" "pollux-operator") }}
---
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
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: pollux-operator, namespace: {{ .Release.Namespace }} }
rules:
  - { apiGroups: [""], resources: [pods], verbs: [list, watch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [pollux-gateway], verbs: [get] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [pollux-gateway-ports], verbs: [get, update] }
  - { apiGroups: [""], resources: [configmaps], verbs: [create] }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pollux-operator
  namespace: {{ .Release.Namespace }}
  labels: {{ include "pollux.labels" "operator" }}
spec:
  replicas: 1
  # Two versions would undo each other's changes.
  strategy: { type: Recreate }
  selector:
    matchLabels: {{ include "pollux.labels" "operator" }}
  template:
    metadata:
      labels: {{ include "pollux.labels" "operator" }}
    spec:
      serviceAccountName: pollux-operator
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      priorityClassName: {{ quote .Values.operator.priorityClassName }}
      nodeSelector: {{ toJson (merge (dict "kubernetes.io/arch" "amd64") .Values.operator.nodeSelector) }}
      # A gateway with a new address gets no clients until the operator runs again.
      tolerations:
        - { key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10 }
        - { key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10 }
      containers:
        - name: operator
          {{- include "pollux.container" . | nindent 10 }}
          args:
            - run
            - --image={{ include "pollux.image" . }}
            - --image-pull-policy={{ .Values.image.pullPolicy }}
            {{- range $name, $value := .Values.registryEnv }}
            - {{ printf "--registry-env=%s=%s" $name $value | quote }}
            {{- end }}
          resources: {{ toJson .Values.operator.resources }}
          volumeMounts: [{ name: tmp, mountPath: /tmp }]
      volumes: [{ name: tmp, emptyDir: { medium: Memory } }]
