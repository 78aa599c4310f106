services:
  hardened:
    image: replaced
    init: true
    read_only: true
    tty: true
    stdin_open: true
    platform: linux/amd64
    cap_drop: [ALL]
    cap_add: [CHOWN]
    security_opt: ["no-new-privileges:true"]
    tmpfs: ["/run:size=1m,mode=700"]
    shm_size: 8m
    pids_limit: 50
    ulimits: { nproc: 100, nofile: { soft: 200, hard: 300 } }
    sysctls: [net.core.somaxconn=1024]
    dns: 192.0.2.53
    dns_search: [example.org]
    extra_hosts: ["mail:192.0.2.25"]
    stop_signal: SIGINT
    stop_grace_period: 1m
    logging: { driver: json-file, options: { max-size: 1m, max-file: "2" } }
    environment: { LEVEL: base, KEPT: base }
    volumes: ["./common.yaml:/etc/common.yaml:ro"]
