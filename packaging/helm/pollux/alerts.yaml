# Alert rules for Prometheus. Every host reports all workloads and hosts, so the rules aggregate over `instance`.
# With several clusters, give each one a `job` of its own. See docs/how-to/monitor-a-cluster.md.
groups:
  - name: pollux
    rules:
      - alert: PolluxWorkloadDown
        expr: max by (job, name) (pollux_workload_desired) == 1 and max by (job, name) (pollux_workload_running) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.name }} should run, but does not; see `pollux status {{ $labels.name }}`"
      - alert: PolluxWorkloadUnprotected
        expr: >-
          max by (job, name) (pollux_workload_running * pollux_workload_desired_backups) > 0
          and max by (job, name) (pollux_workload_protected) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.name }} might not survive the loss of a host; see `pollux status {{ $labels.name }}`"
      - alert: PolluxWorkloadDegraded
        expr: max by (job, name) (pollux_workload_degraded) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.name }} does not serve all clients, or might not fail over; see `pollux status {{ $labels.name }}`"
      - alert: PolluxWorkloadCrashLoop
        expr: max by (job, name) (pollux_workload_crash_loop) == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.name }} keeps crashing; see `pollux logs --previous {{ $labels.name }}`"
      - alert: PolluxChangeReverted
        expr: max by (job, name) (pollux_workload_reverted) == 1
        labels: { severity: info }
        annotations:
          summary: "The last change of {{ $labels.name }} has failed; see `pollux status {{ $labels.name }}`"
      - alert: PolluxWorkloadRestarted
        expr: max by (job, name) (increase(pollux_workload_restarts_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.name }} has lost its memory and its connections; see `pollux logs --previous {{ $labels.name }}`"
      - alert: PolluxFailover
        expr: max by (job, name) (increase(pollux_workload_failovers_total[10m])) > 0
        labels: { severity: info }
        annotations:
          summary: "A backup of {{ $labels.name }} has taken over; see `pollux events --until 0s`"
      - alert: PolluxHostDown
        expr: max by (job, host) (pollux_host_up) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The daemon of {{ $labels.host }} sends no heartbeats"
      - alert: PolluxHostFaulty
        expr: max by (job, host) (pollux_host_faulty) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The disk or the link of {{ $labels.host }} does not work; see `pollux cluster hosts`"
      - alert: PolluxStoreDown
        expr: pollux_store_up == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot use the store, and so could not take over; see `pollux doctor`"
      - alert: PolluxClaimImpossible
        expr: pollux_claim_possible == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The replica of {{ $labels.name }} on {{ $labels.instance }} could not win an election; see `pollux status {{ $labels.name }}`"
      - alert: PolluxVolumeDamaged
        expr: max by (job, name) (pollux_damaged_files) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.name }} has a damaged file that no replica can repair; see `pollux status {{ $labels.name }}`"
      - alert: PolluxVolumeCopyMissing
        expr: max by (job, volume) (pollux_volume_missing_copies) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The volume {{ $labels.volume }} has too few intact copies; see `pollux doctor`"
      - alert: PolluxVolumeNearlyFull
        expr: max by (job, volume) (pollux_volume_allocated_bytes / pollux_volume_size_bytes) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The volume {{ $labels.volume }} is nearly full; see `pollux volume resize`"
      - alert: PolluxHostSpaceLow
        expr: min by (job, host) (pollux_host_unpromised_bytes) < 2 ^ 30
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.host }} has less than 1 GiB for new or growing volumes"
      # It also fires if there is no restore point. A snapshot may take ten minutes, however short the interval is.
      - alert: PolluxRestorePointOld
        expr: >-
          max by (job, name) (pollux_workload_running * pollux_workload_snapshot_interval_seconds) > 0
          unless min by (job, name) (pollux_restore_point_age_seconds)
          < 2 * max by (job, name) (pollux_workload_snapshot_interval_seconds) + 600
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.name }} has no recent restore point; see `pollux status {{ $labels.name }}`"
      - alert: PolluxBlocksRepaired
        expr: increase(pollux_repaired_blocks_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has damaged data of {{ $labels.name }}, which was repaired; check that disk"
      - alert: PolluxOutputDelayHigh
        expr: histogram_quantile(0.99, sum by (job, name, le) (rate(pollux_output_delay_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "1% of the outputs of {{ $labels.name }} wait over 100 ms for its backup"
      - alert: PolluxBackupLagging
        expr: histogram_quantile(0.5, sum by (job, name, le) (rate(pollux_lag_seconds_bucket[5m]))) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The backup of {{ $labels.name }} is over 1 s behind, which lengthens a failover"
      - alert: PolluxFinding
        expr: max by (job, name) (pollux_findings) > 0
        labels: { severity: warning }
        annotations:
          summary: "An observer has found a problem in {{ $labels.name }}; see `pollux status {{ $labels.name }}`"
      - alert: PolluxNotObserved
        expr: max by (job, name) (pollux_workload_observed) < max by (job, name) (pollux_workload_running)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The observer of {{ $labels.name }} does not work; see `pollux status {{ $labels.name }}`"
      - alert: PolluxNotScraped
        expr: absent(pollux_store_up)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus reaches no host, so the other alerts cannot fire"
