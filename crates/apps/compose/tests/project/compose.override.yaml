services:
  migrate:
    command: [migrate, --to, "8"]
    environment: [LEVEL=override]
    cap_add: [SETUID]
    mem_limit: 64m
    cpus: 0.5
