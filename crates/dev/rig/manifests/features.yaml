# A set that uses what a pod can: a ConfigMap, a Secret, variables, a token, probes, and a headless Service.
apiVersion: v1
kind: ConfigMap
metadata: { name: features }
data:
  colour: red
  start.sh: |
    echo "starting as $(id -u) on $(hostname) with $WORD and $(cat /etc/features/colour)"
    rm -f /tmp/dead
    exec redis-server --protected-mode no --save '' --port "$1"
---
apiVersion: v1
kind: Secret
metadata: { name: features }
stringData: { password: first }
---
apiVersion: v1
kind: Service
metadata: { name: features }
spec:
  clusterIP: None
  selector: { app: features }
  ports: [{ port: 6380 }]
---
apiVersion: pollux.dev/v1alpha1
kind: ProtectedSet
metadata: { name: features }
spec:
  serviceName: features
  selector: { matchLabels: { app: features } }
  template:
    metadata: { labels: { app: features } }
    spec:
      securityContext: { runAsNonRoot: true, runAsUser: 999, fsGroup: 2000, seccompProfile: { type: RuntimeDefault } }
      terminationGracePeriodSeconds: 5
      containers:
        - name: redis
          image: redis:7
          command: [sh, /scripts/start.sh, $(PORT)]
          env:
            - { name: PORT, value: "6380" }
            - { name: WORD, valueFrom: { secretKeyRef: { name: features, key: password } } }
          ports: [{ containerPort: 6380 }]
          volumeMounts:
            - { name: config, mountPath: /etc/features }
            - { name: config, mountPath: /scripts/start.sh, subPath: start.sh }
            - { name: secret, mountPath: /etc/secret }
            - { name: tmp, mountPath: /tmp }
          startupProbe: { tcpSocket: { port: 6380 }, periodSeconds: 1, failureThreshold: 30 }
          readinessProbe: { exec: { command: [test, "!", -e, /tmp/unready] }, periodSeconds: 1 }
          livenessProbe: { exec: { command: [test, "!", -e, /tmp/dead] }, periodSeconds: 1 }
          resources: { limits: { memory: 128Mi } }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
      volumes:
        - { name: config, configMap: { name: features } }
        - { name: secret, secret: { secretName: features, defaultMode: 0440 } }
        - { name: tmp, emptyDir: {} }
