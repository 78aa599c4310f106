# Makes the directory of `kubectl-pollux` a plugin of Helm 4: `helm upgrade --post-renderer pollux`.
apiVersion: v1
type: postrenderer/v1
name: pollux
version: 1.0.0
runtime: subprocess
runtimeConfig:
  platformCommand:
    - command: ${HELM_PLUGIN_DIR}/kubectl-pollux
      args: [convert]
