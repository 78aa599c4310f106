services:
  migrate:
    command: [migrate, --to, "8"]
    environment: [LEVEL=override]
    cap_add: [SETUID]
    deploy: { resources: { limits: { memory: 64M, cpus: "0.5" } } }
