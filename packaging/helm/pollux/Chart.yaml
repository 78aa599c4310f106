apiVersion: v2
name: pollux
description: Keeps an unmodified pod running, with its memory and its connections, when its node dies
type: application
version: 1.0.0-rc.3
appVersion: 1.0.0-rc.3
# The first version in which kube-proxy follows an endpoint's hint for a node by default.
kubeVersion: ">=1.34.0-0"
