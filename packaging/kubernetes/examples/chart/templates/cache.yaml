apiVersion: apps/v1
kind: StatefulSet
metadata: { name: cache }
spec:
  serviceName: cache-headless
  selector: { matchLabels: { app: cache } }
  template:
    metadata: { labels: { app: cache } }
    spec:
      securityContext: { runAsUser: 999, fsGroup: 999 }
      terminationGracePeriodSeconds: 10
      initContainers:
        - name: configure
          image: busybox:1
          command: [sh, -ec, 'echo "bind $POD_IP 127.0.0.1" | cat - /template/redis.conf > /work/redis.conf']
          env: [{ name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }]
          volumeMounts: [{ name: template, mountPath: /template }, { name: work, mountPath: /work }]
      containers:
        - name: redis
          image: redis:7
          args: [redis-server, /work/redis.conf]
          env: [{ name: MESSAGE, value: {{ quote .Values.message }} }]
          ports: [{ name: redis, containerPort: 6379 }]
          lifecycle:
            postStart: { exec: { command: [sh, -c, 'until redis-cli set message $MESSAGE | grep OK; do sleep 0.1; done'] } }
            preStop: { exec: { command: [redis-cli, incr, stops] } }
          readinessProbe: { exec: { command: [redis-cli, -e, ping] }, periodSeconds: 2, timeoutSeconds: 5 }
          resources: { limits: { memory: 192Mi } }
          volumeMounts: [{ name: data, mountPath: /data }, { name: work, mountPath: /work }]
        - name: sidecar
          image: redis:7
          command: [sh, -c, 'trap exit TERM; hostname -f | tee /work/name; sleep 1d & wait']
          resources: { limits: { memory: 64Mi } }
          volumeMounts: [{ name: work, mountPath: /work }]
      volumes:
        - { name: template, configMap: { name: cache, defaultMode: 0440 } }
        - { name: work, emptyDir: {} }
        {{- range .Values.volumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: cache }
data:
  redis.conf: |
    protected-mode no
    appendonly yes
    appendfsync always
    dir /data
---
apiVersion: v1
kind: Service
metadata: { name: cache }
spec:
  selector: { app: cache }
  ports: [{ port: 6379, targetPort: redis }]
---
apiVersion: v1
kind: Service
metadata: { name: cache-headless }
spec:
  clusterIP: None
  selector: { app: cache }
  ports: [{ port: 6379 }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: cache }
spec:
  podSelector: { matchLabels: { app: cache } }
  policyTypes: [Ingress, Egress]
  ingress: [{ ports: [{ port: 6379 }] }]
  egress: [{}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: cache }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: cache } }
