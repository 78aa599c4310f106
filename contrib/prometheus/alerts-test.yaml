# `promtool test rules alerts-test.yaml` checks that each alert is silent at first, and fires later.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - { series: 'pollux_workload_desired{name="db", instance="a"}', values: "1x9" }
      - { series: 'pollux_workload_running{name="db", instance="a"}', values: "1 0 1 0x6" }
      - { series: 'pollux_workload_desired{name="stopped", instance="a"}', values: "0x9" }
      - { series: 'pollux_workload_running{name="stopped", instance="a"}', values: "0x9" }
    alert_rule_test:
      - { eval_time: 1m, alertname: PolluxWorkloadDown }
      - eval_time: 5m
        alertname: PolluxWorkloadDown
        exp_alerts:
          - exp_labels: { name: db, severity: critical }
            exp_annotations: { summary: "db should run, but does not; see `pollux status db`" }
  - interval: 1m
    input_series:
      - { series: 'pollux_workload_running{name="db", instance="a"}', values: "1x9" }
      - { series: 'pollux_workload_desired_backups{name="db", instance="a"}', values: "1x9" }
      - { series: 'pollux_workload_protected{name="db", instance="a"}', values: "1 0x8" }
      - { series: 'pollux_workload_running{name="alone", instance="a"}', values: "1x9" }
      - { series: 'pollux_workload_desired_backups{name="alone", instance="a"}', values: "0x9" }
      - { series: 'pollux_workload_protected{name="alone", instance="a"}', values: "0x9" }
    alert_rule_test:
      - { eval_time: 2m, alertname: PolluxWorkloadUnprotected }
      - eval_time: 5m
        alertname: PolluxWorkloadUnprotected
        exp_alerts:
          - exp_labels: { name: db, severity: warning }
            exp_annotations: { summary: "db might not survive the loss of a host; see `pollux status db`" }
  - interval: 1m
    input_series:
      - { series: 'pollux_workload_restarts_total{name="db", instance="a"}', values: "3 3 3 4 4" }
    alert_rule_test:
      - { eval_time: 2m, alertname: PolluxWorkloadRestarted }
      - eval_time: 4m
        alertname: PolluxWorkloadRestarted
        exp_alerts:
          - exp_labels: { name: db, severity: warning }
            exp_annotations: { summary: "db has lost its memory and its connections; see `pollux logs --previous db`" }
  - interval: 1m
    input_series:
      - { series: 'pollux_workload_failovers_total{name="db", instance="a"}', values: "0 0 0 1 1" }
      - { series: 'pollux_workload_failovers_total{name="db", instance="b"}', values: "0 0 0 1 1" }
    alert_rule_test:
      - { eval_time: 2m, alertname: PolluxFailover }
      - eval_time: 4m
        alertname: PolluxFailover
        exp_alerts:
          - exp_labels: { name: db, severity: info }
            exp_annotations: { summary: "A backup of db has taken over; see `pollux events --until 0s`" }
  - interval: 1m
    input_series:
      - { series: 'pollux_host_up{host="c", instance="a"}', values: "0x9" }
      - { series: 'pollux_host_up{host="c", instance="b"}', values: "1 1 1 0x6" }
    alert_rule_test:
      - { eval_time: 2m, alertname: PolluxHostDown }
      - eval_time: 6m
        alertname: PolluxHostDown
        exp_alerts:
          - exp_labels: { host: c, severity: warning }
            exp_annotations: { summary: "The daemon of c sends no heartbeats" }
  - interval: 1m
    input_series:
      - { series: 'pollux_host_faulty{host="c", instance="a"}', values: "0 0 0 1x6" }
    alert_rule_test:
      - { eval_time: 2m, alertname: PolluxHostFaulty }
      - eval_time: 6m
        alertname: PolluxHostFaulty
        exp_alerts:
          - exp_labels: { host: c, severity: warning }
            exp_annotations: { summary: "The disk or the link of c does not work; see `pollux cluster hosts`" }
  - interval: 1m
    input_series:
      - { series: 'pollux_store_up{instance="a"}', values: "1 1 0x7" }
    alert_rule_test:
      - { eval_time: 1m, alertname: PolluxStoreDown }
      - eval_time: 4m
        alertname: PolluxStoreDown
        exp_alerts:
          - exp_labels: { instance: a, severity: critical }
            exp_annotations: { summary: "a cannot use the store, and so could not take over; see `pollux doctor`" }
  - interval: 1m
    input_series:
      - { series: 'pollux_output_delay_seconds_bucket{name="db", le="0.001"}', values: "0+9x3 27x20" }
      - { series: 'pollux_output_delay_seconds_bucket{name="db", le="0.5"}', values: "0+9x3 36+900x20" }
      - { series: 'pollux_output_delay_seconds_bucket{name="db", le="+Inf"}', values: "0+9x3 36+900x20" }
    alert_rule_test:
      - { eval_time: 3m, alertname: PolluxOutputDelayHigh }
      - eval_time: 15m
        alertname: PolluxOutputDelayHigh
        exp_alerts:
          - exp_labels: { name: db, severity: warning }
            exp_annotations: { summary: "1% of the outputs of db wait over 100 ms for its backup" }
  - interval: 1m
    input_series:
      - { series: 'pollux_lag_seconds_bucket{name="db", le="0.001"}', values: "0+9x3 27x20" }
      - { series: 'pollux_lag_seconds_bucket{name="db", le="4.3"}', values: "0+9x3 36+900x20" }
      - { series: 'pollux_lag_seconds_bucket{name="db", le="+Inf"}', values: "0+9x3 36+900x20" }
    alert_rule_test:
      - { eval_time: 3m, alertname: PolluxBackupLagging }
      - eval_time: 15m
        alertname: PolluxBackupLagging
        exp_alerts:
          - exp_labels: { name: db, severity: warning }
            exp_annotations: { summary: "The backup of db is over 1 s behind, which lengthens a failover" }
  - interval: 1m
    input_series:
      - { series: 'pollux_findings{name="db", instance="a"}', values: "0 0 1 1" }
    alert_rule_test:
      - { eval_time: 1m, alertname: PolluxFinding }
      - eval_time: 3m
        alertname: PolluxFinding
        exp_alerts:
          - exp_labels: { name: db, severity: warning }
            exp_annotations: { summary: "An observer has found a problem in db; see `pollux status db`" }
  - interval: 1m
    input_series:
      - { series: 'pollux_store_up{instance="a"}', values: "1 1 stale" }
    alert_rule_test:
      - { eval_time: 1m, alertname: PolluxNotScraped }
      - eval_time: 5m
        alertname: PolluxNotScraped
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "Prometheus reaches no host, so the other alerts cannot fire" }
  - interval: 1m
    input_series:
      - { series: 'pollux_claim_possible{name="db", instance="a"}', values: "1 1 0x7" }
      - { series: 'pollux_damaged_files{name="db", instance="a"}', values: "0 0 1x7" }
      - { series: 'pollux_repaired_blocks_total{name="db", instance="a"}', values: "0 0 1x7" }
    alert_rule_test:
      - { eval_time: 1m, alertname: PolluxClaimImpossible }
      - { eval_time: 1m, alertname: PolluxVolumeDamaged }
      - { eval_time: 1m, alertname: PolluxBlocksRepaired }
      - eval_time: 5m
        alertname: PolluxClaimImpossible
        exp_alerts:
          - exp_labels: { name: db, instance: a, severity: critical }
            exp_annotations: { summary: "The replica of db on a could not win an election; see `pollux status db`" }
      - eval_time: 5m
        alertname: PolluxVolumeDamaged
        exp_alerts:
          - exp_labels: { name: db, severity: critical }
            exp_annotations: { summary: "db has a damaged file that no replica can repair; see `pollux status db`" }
      - eval_time: 5m
        alertname: PolluxBlocksRepaired
        exp_alerts:
          - exp_labels: { name: db, instance: a, severity: warning }
            exp_annotations: { summary: "The disk of a has damaged data of db, which was repaired; check that disk" }
  - interval: 1m
    input_series:
      - { series: 'pollux_workload_degraded{name="db", instance="a"}', values: "0 0 1x5" }
    alert_rule_test:
      - { eval_time: 1m, alertname: PolluxWorkloadDegraded }
      - eval_time: 4m
        alertname: PolluxWorkloadDegraded
        exp_alerts:
          - exp_labels: { name: db, severity: warning }
            exp_annotations: { summary: "db does not serve all clients, or might not fail over; see `pollux status db`" }
  - interval: 1m
    input_series:
      - { series: 'pollux_workload_crash_loop{name="db", instance="a"}', values: "0 0 1x5" }
    alert_rule_test:
      - { eval_time: 1m, alertname: PolluxWorkloadCrashLoop }
      - eval_time: 4m
        alertname: PolluxWorkloadCrashLoop
        exp_alerts:
          - exp_labels: { name: db, severity: critical }
            exp_annotations: { summary: "db keeps crashing; see `pollux logs --previous db`" }
  - interval: 1m
    input_series:
      - { series: 'pollux_workload_reverted{name="db", instance="a"}', values: "0 0 1x5" }
    alert_rule_test:
      - { eval_time: 1m, alertname: PolluxChangeReverted }
      - eval_time: 4m
        alertname: PolluxChangeReverted
        exp_alerts:
          - exp_labels: { name: db, severity: info }
            exp_annotations: { summary: "The last change of db has failed; see `pollux status db`" }
  - interval: 1m
    input_series:
      - { series: 'pollux_volume_missing_copies{volume="data", instance="a"}', values: "0 0 1x20" }
      - { series: 'pollux_volume_size_bytes{volume="data", instance="a"}', values: "100x22" }
      - { series: 'pollux_volume_allocated_bytes{volume="data", instance="a"}', values: "80 80 95x20" }
      - { series: 'pollux_host_unpromised_bytes{host="a", instance="a"}', values: "2e9 2e9 1e9x20" }
    alert_rule_test:
      - { eval_time: 16m, alertname: PolluxVolumeCopyMissing }
      - { eval_time: 16m, alertname: PolluxVolumeNearlyFull }
      - { eval_time: 16m, alertname: PolluxHostSpaceLow }
      - eval_time: 20m
        alertname: PolluxVolumeCopyMissing
        exp_alerts:
          - exp_labels: { volume: data, severity: warning }
            exp_annotations: { summary: "The volume data has too few intact copies; see `pollux doctor`" }
      - eval_time: 20m
        alertname: PolluxVolumeNearlyFull
        exp_alerts:
          - exp_labels: { volume: data, severity: warning }
            exp_annotations: { summary: "The volume data is nearly full; see `pollux volume resize`" }
      - eval_time: 20m
        alertname: PolluxHostSpaceLow
        exp_alerts:
          - exp_labels: { host: a, severity: warning }
            exp_annotations: { summary: "a has less than 1 GiB for new or growing volumes" }
  - interval: 1m
    input_series:
      - { series: 'pollux_workload_running{name="old", instance="a"}', values: "1x40" }
      - { series: 'pollux_workload_snapshot_interval_seconds{name="old", instance="a"}', values: "300x40" }
      - { series: 'pollux_restore_point_age_seconds{name="old", instance="a"}', values: "0+60x40" }
      - { series: 'pollux_workload_running{name="none", instance="a"}', values: "1x40" }
      - { series: 'pollux_workload_snapshot_interval_seconds{name="none", instance="a"}', values: "300x40" }
      - { series: 'pollux_workload_running{name="recent", instance="a"}', values: "1x40" }
      - { series: 'pollux_workload_snapshot_interval_seconds{name="recent", instance="a"}', values: "300x40" }
      - { series: 'pollux_restore_point_age_seconds{name="recent", instance="a"}', values: "0+60x40" }
      - { series: 'pollux_restore_point_age_seconds{name="recent", instance="b"}', values: "200x40" }
      - { series: 'pollux_workload_running{name="stopped", instance="a"}', values: "0x40" }
      - { series: 'pollux_workload_snapshot_interval_seconds{name="stopped", instance="a"}', values: "300x40" }
      - { series: 'pollux_workload_running{name="unscheduled", instance="a"}', values: "1x40" }
    alert_rule_test:
      - { eval_time: 14m, alertname: PolluxRestorePointOld }
      - eval_time: 34m
        alertname: PolluxRestorePointOld
        exp_alerts:
          - exp_labels: { name: none, severity: warning }
            exp_annotations: { summary: "none has no recent restore point; see `pollux status none`" }
      - eval_time: 36m
        alertname: PolluxRestorePointOld
        exp_alerts:
          - exp_labels: { name: none, severity: warning }
            exp_annotations: { summary: "none has no recent restore point; see `pollux status none`" }
          - exp_labels: { name: old, severity: warning }
            exp_annotations: { summary: "old has no recent restore point; see `pollux status old`" }
