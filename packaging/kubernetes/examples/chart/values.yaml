# Redis gets this value under the key `message` at each start.
message: first
# Further volumes of the pod.
volumes: []
