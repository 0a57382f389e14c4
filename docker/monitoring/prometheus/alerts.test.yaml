# Simulates the metrics of each failure and lists every alert that must fire: promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 15s

tests:
  - name: the leader n1 is killed after a minute, and n2 takes over
    interval: 15s
    input_series:
      - {series: 'up{job="raftkv", instance="n1"}', values: 1x4 0x20}
      - {series: 'up{job="raftkv", instance="n2"}', values: 1x24}
      - {series: 'up{job="raftkv", instance="n3"}', values: 1x24}
      - {series: 'raftkv_raft_role{job="raftkv", instance="n1", role="leader"}', values: 1x4 stale}
      - {series: 'raftkv_raft_role{job="raftkv", instance="n2", role="leader"}', values: 0x4 1x20}
      - {series: 'raftkv_raft_role{job="raftkv", instance="n3", role="leader"}', values: 0x24}
      - {series: 'raftkv_raft_peer_connected{job="raftkv", instance="n2", peer="n1"}', values: 1x4 0x20}
      - {series: 'raftkv_raft_peer_connected{job="raftkv", instance="n2", peer="n3"}', values: 1x24}
      - {series: 'raftkv_raft_peer_connected{job="raftkv", instance="n3", peer="n1"}', values: 1x4 0x20}
      - {series: 'raftkv_raft_leader_changes_total{job="raftkv", instance="n2"}', values: 1x4 2x20}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: []}
      - expr: count by (alertname, instance, peer) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="RaftkvNodeDown", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftkvMemberUnreachable", instance="n2", peer="n1"}', value: 1}

  - name: n3 is cut off and the restore test fails, and later the leader rejects writes too
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv", instance="n1"}', values: 1x30}
      - {series: 'raftkv_raft_role{job="raftkv", instance="n1", role="leader"}', values: 1x30}
      - {series: 'raftkv_health{job="raftkv", instance="n1", verdict="degraded"}', values: 1x20 0x10}
      - {series: 'raftkv_health{job="raftkv", instance="n1", verdict="unavailable"}', values: 0x20 1x10}
      - {series: 'raftkv_health{job="raftkv", instance="n3", verdict="unavailable"}', values: 1x30}
      - {series: 'raftkv_member_healthy{job="raftkv", instance="n1", member="n2"}', values: 1x30}
      - {series: 'raftkv_member_healthy{job="raftkv", instance="n1", member="n3"}', values: 0x20 1x10}
      - {series: 'raftkv_problem{job="raftkv", instance="n1", kind="restore_test_failed", effect="backup"}', values: 1x20 0x10}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, member, kind) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="RaftkvDegraded"}', value: 1}
          - {labels: '{alertname="RaftkvMemberUnhealthy", member="n3"}', value: 1}
          - {labels: '{alertname="RaftkvRestoreAtRisk", kind="restore_test_failed"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 23m
        exp_samples: [{labels: '{alertname="RaftkvUnavailable"}', value: 1}]

  - name: a majority is killed, then the last one
    interval: 15s
    input_series:
      - {series: 'up{job="raftkv", instance="n1"}', values: 1x4 0x20}
      - {series: 'up{job="raftkv", instance="n2"}', values: 1x4 0x20}
      - {series: 'up{job="raftkv", instance="n3"}', values: 1x12 0x12}
      - {series: 'raftkv_raft_role{job="raftkv", instance="n1", role="leader"}', values: 1x4 stale}
      - {series: 'raftkv_raft_role{job="raftkv", instance="n3", role="leader"}', values: 0x12 stale}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="RaftkvNotOneLeader", alertstate="firing"}', eval_time: 1m, exp_samples: []}
      - &no_leader
        expr: count by (alertname, job) (ALERTS{alertname="RaftkvNotOneLeader", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{alertname="RaftkvNotOneLeader", job="raftkv"}', value: 1}]
      - {<<: *no_leader, eval_time: 5m}
    alert_rule_test:
      - eval_time: 2m
        alertname: RaftkvNotOneLeader
        exp_alerts:
          - exp_labels: {job: raftkv, severity: critical}
            exp_annotations:
              summary: "raftkv has 0 leaders: it accepts no writes, or is partitioned"
              remedy: >-
                Start nodes until a majority of the voters is running, and check that they can reach each other's peer ports. If a
                majority is permanently lost, use raftkv recover.

  - name: of two clusters, one has two leaders
    interval: 15s
    input_series:
      # A healthy cluster beside it, without which RaftkvNoTargets would fire.
      - &scraped {series: 'up{job="raftkv-healthy", instance="h1"}', values: 1x1000}
      - &leads {series: 'raftkv_raft_role{job="raftkv-healthy", instance="h1", role="leader"}', values: 1x1000}
      - {series: 'raftkv_raft_role{job="raftkv-a", instance="n1", role="leader"}', values: 1x8}
      - {series: 'raftkv_raft_role{job="raftkv-a", instance="n2", role="leader"}', values: 1x8}
      - {series: 'raftkv_raft_role{job="raftkv-b", instance="n1", role="leader"}', values: 1x8}
      - {series: 'raftkv_raft_role{job="raftkv-b", instance="n2", role="leader"}', values: 0x8}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="RaftkvNotOneLeader", job="raftkv-a"}', value: 1}]

  - name: elections every two minutes
    interval: 1m
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_raft_leader_changes_total{job="raftkv", instance="n1"}', values: 1 1 2 2 3 3 4 4 5 5 6 6 7 7 8 8 9 9 10 10 11 11}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="RaftkvElectionsGoOn"}', value: 1}]

  - name: n1 halts, n2 cannot keep up, and a membership change cannot reach a majority
    interval: 15s
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_raft_halted{job="raftkv", instance="n1"}', values: 0 1x20}
      - {series: 'raftkv_raft_halted{job="raftkv", instance="n2"}', values: 0x20}
      - {series: 'raftkv_raft_commit_index{job="raftkv", instance="n2"}', values: 5000+500x20}
      - {series: 'raftkv_raft_applied_index{job="raftkv", instance="n2"}', values: 5000+100x20}
      - {series: 'raftkv_raft_commit_index{job="raftkv", instance="n3"}', values: 5000+500x20}
      - {series: 'raftkv_raft_applied_index{job="raftkv", instance="n3"}', values: 4999+500x20}
      - {series: 'raftkv_raft_changing{job="raftkv", instance="n3"}', values: 0 1x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15s
        exp_samples: [{labels: '{alertname="RaftkvHalted", instance="n1"}', value: 1}]
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="RaftkvHalted", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftkvBehind", instance="n2"}', value: 1}
          - {labels: '{alertname="RaftkvMembersChangeStuck"}', value: 1}

  - name: the disk of n1 fills up until n1 raises its alarm, which every member shows
    interval: 1m
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_disk_free_bytes{job="raftkv", instance="n1"}', values: 1200000000-100000000x9 200000000x5}
      - {series: 'raftkv_disk_free_bytes{job="raftkv", instance="n2"}', values: 9000000000x15}
      - {series: 'raftkv_alarm{job="raftkv", instance="n1", member="n1", kind="NOSPACE"}', values: _x9 1x5}
      - {series: 'raftkv_alarm{job="raftkv", instance="n2", member="n1", kind="NOSPACE"}', values: _x9 1x5}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="RaftkvDiskFillsUp", instance="n1"}', value: 1}]
      - expr: count by (alertname, member) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="RaftkvDiskFillsUp"}', value: 1}
          - {labels: '{alertname="RaftkvDiskFull", member="n1"}', value: 1}

  - name: the disk of n1 stalls repeatedly, that of n2 is slow, and n3 is healthy
    interval: 15s
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_disk_wait_seconds{job="raftkv", instance="n1"}', values: 0 0 3 0 0 4 0 0 3 0 0 4 0 0 3 0 0 4 0 0 3 0 0 4}
      - {series: 'raftkv_disk_wait_seconds{job="raftkv", instance="n3"}', values: 0 0 3 0x60}
      - {series: 'raftkv_fsync_duration_seconds_bucket{job="raftkv", instance="n2", le="0.1"}', values: 0+90x80}
      - {series: 'raftkv_fsync_duration_seconds_bucket{job="raftkv", instance="n2", le="0.25"}', values: 0+100x80}
      - {series: 'raftkv_fsync_duration_seconds_bucket{job="raftkv", instance="n2", le="+Inf"}', values: 0+100x80}
      - {series: 'raftkv_fsync_duration_seconds_bucket{job="raftkv", instance="n3", le="0.1"}', values: 0+100x80}
      - {series: 'raftkv_fsync_duration_seconds_bucket{job="raftkv", instance="n3", le="+Inf"}', values: 0+100x80}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="RaftkvDiskStalls", instance="n1"}', value: 1}]
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="RaftkvDiskSlow", instance="n2"}', value: 1}]

  - name: n1 cannot write snapshots, n2 cannot archive
    interval: 1m
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_snapshots_failed_total{job="raftkv", instance="n1"}', values: 0 0 1 1 2 2 3 3 4 4}
      - {series: 'raftkv_archive_working{job="raftkv", instance="n2"}', values: 1 0x9}
      - {series: 'raftkv_archive_working{job="raftkv", instance="n3"}', values: 1x10}
      - {series: 'raftkv_archive_lag_seconds{job="raftkv", instance="n2"}', values: 0+60x10}
      - {series: 'raftkv_archive_lag_seconds{job="raftkv", instance="n3"}', values: 10x10}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="RaftkvSnapshotsFail", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftkvArchiveFails", instance="n2"}', value: 1}
          - {labels: '{alertname="RaftkvArchiveBehind", instance="n2"}', value: 1}

  - name: one read hits a bug on n1
    interval: 1m
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_internal_errors_total{job="raftkv", instance="n1", where="read"}', values: 0x2 1x20}
      - {series: 'raftkv_internal_errors_total{job="raftkv", instance="n1", where="apply"}', values: 0x23}
      - {series: 'raftkv_internal_errors_total{job="raftkv", instance="n2", where="read"}', values: 0x23}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: count by (alertname, instance, where) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{alertname="RaftkvInternalError", instance="n1", where="read"}', value: 1}]
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}

  - name: one replica recovers from a failed apply at once, and another stays paused
    interval: 30s
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_raft_apply_paused{job="raftkv", instance="n1"}', values: 0 1 0x8}
      - {series: 'raftkv_raft_apply_paused{job="raftkv", instance="n2"}', values: 0 1x9}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="RaftkvApplyPaused", instance="n2"}', value: 1}]

  - name: a store is full, and a cache is as full as it should be
    interval: 1m
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_memory_full{job="store", instance="n1"}', values: 1x10}
      - {series: 'raftkv_memory_warning{job="store", instance="n1"}', values: 1x10}
      - {series: 'raftkv_memory_limit_bytes{job="store", instance="n1", policy="noeviction"}', values: 1000x10}
      - {series: 'raftkv_memory_full{job="cache", instance="n1"}', values: 0x10}
      - {series: 'raftkv_memory_warning{job="cache", instance="n1"}', values: 1x10}
      - {series: 'raftkv_memory_limit_bytes{job="cache", instance="n1", policy="allkeys-lru"}', values: 1000x10}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="RaftkvMemoryFull", job="store"}', value: 1}
          - {labels: '{alertname="RaftkvMemoryFillsUp", job="store"}', value: 1}

  - name: with tiering, n1 is at its limit and stalls once, and each other node has one problem
    interval: 1m
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_memory_limit_bytes{job="raftkv", instance="n1", policy="tier"}', values: 1000x20}
      - {series: 'raftkv_memory_warning{job="raftkv", instance="n1"}', values: 0x20}
      - {series: 'raftkv_tier_write_stalls_total{job="raftkv", instance="n1"}', values: 0x13 5x6}
      - {series: 'raftkv_tier_write_errors_total{job="raftkv", instance="n1"}', values: 0x20}
      - {series: 'raftkv_tier_read_duration_seconds_bucket{job="raftkv", instance="n1", le="0.01"}', values: 0+100x20}
      - {series: 'raftkv_tier_read_duration_seconds_bucket{job="raftkv", instance="n1", le="+Inf"}', values: 0+100x20}
      - {series: 'raftkv_memory_limit_bytes{job="raftkv", instance="n2", policy="tier"}', values: 1000x20}
      - {series: 'raftkv_memory_warning{job="raftkv", instance="n2"}', values: 1x20}
      - {series: 'raftkv_tier_write_errors_total{job="raftkv", instance="n3"}', values: 0+1x20}
      - {series: 'raftkv_tier_write_stalls_total{job="raftkv", instance="n4"}', values: 0+9x20}
      - {series: 'raftkv_tier_read_duration_seconds_bucket{job="raftkv", instance="n5", le="0.1"}', values: 0x20}
      - {series: 'raftkv_tier_read_duration_seconds_bucket{job="raftkv", instance="n5", le="0.5"}', values: 0+100x20}
      - {series: 'raftkv_tier_read_duration_seconds_bucket{job="raftkv", instance="n5", le="+Inf"}', values: 0+100x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RaftkvTierMemoryPinned", instance="n2"}', value: 1}
          - {labels: '{alertname="RaftkvTierWritesFail", instance="n3"}', value: 1}
          - {labels: '{alertname="RaftkvTierStalls", instance="n4"}', value: 1}
          - {labels: '{alertname="RaftkvTierReadsSlow", instance="n5"}', value: 1}

  - name: n1 diverges and is repaired at once, n2 diverged before its first scrape and finds no source
    interval: 1m
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_digest_mismatches_total{job="raftkv", instance="n1"}', values: 0x70 1x80}
      - {series: 'raftkv_state_repair_active{job="raftkv", instance="n1"}', values: 0x70 1 0x79}
      - {series: 'raftkv_digest_mismatches_total{job="raftkv", instance="n2"}', values: _x70 1x80}
      - {series: 'raftkv_state_repair_active{job="raftkv", instance="n2"}', values: _x70 1x20 0x59}
      - {series: 'raftkv_digest_mismatches_total{job="raftkv", instance="n3"}', values: 0x150}
      - {series: 'raftkv_digest_verified_age_seconds{job="raftkv", instance="n3"}', values: 480x150}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="RaftkvReplicaDiverged", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftkvReplicaDiverged", instance="n2"}', value: 1}
          - {labels: '{alertname="RaftkvStateRepairStuck", instance="n2"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 145m, exp_samples: []}

  - name: two voters disagree, and one of them holds a bad value
    interval: 1m
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_digest_conflict{job="raftkv", instance="n1"}', values: 1x40}
      - {series: 'raftkv_digest_verified_age_seconds{job="raftkv", instance="n1"}', values: 0+60x40}
      - {series: 'raftkv_bad_values{job="raftkv", instance="n1"}', values: 0x40}
      - {series: 'raftkv_bad_values{job="raftkv", instance="n2"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="RaftkvDigestConflict", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftkvNotVerified", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftkvBadValue", instance="n2"}', value: 1}

  - name: the certificate of n1 has a week left, and its replacement has the wrong key
    interval: 1m
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_tls_expiry_timestamp_seconds{job="raftkv", instance="n1", setting="tls_cert_file"}', values: 604800x10}
      - {series: 'raftkv_tls_expiry_timestamp_seconds{job="raftkv", instance="n2", setting="tls_cert_file"}', values: 7776000x10}
      - {series: 'raftkv_tls_files_refused{job="raftkv", instance="n1"}', values: 1x10}
      - {series: 'raftkv_tls_files_refused{job="raftkv", instance="n2"}', values: 0x7 1x2}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="RaftkvCertificateExpires", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftkvCertificateRefused", instance="n1"}', value: 1}

  - name: n1 is partitioned from n2, whose clock is far ahead
    interval: 15s
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_eventual_behind_seconds{job="raftkv", instance="n1", peer="n2"}', values: 0+15x20}
      - {series: 'raftkv_eventual_behind_seconds{job="raftkv", instance="n1", peer="n3"}', values: 0.1x20}
      - {series: 'raftkv_eventual_ahead_total{job="raftkv", instance="n3"}', values: 0x4 1+1x15}
      - {series: 'raftkv_eventual_ahead_total{job="raftkv", instance="n1"}', values: 7x20}
    promql_expr_test:
      - expr: count by (alertname, instance, peer) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="RaftkvEventualBehind", instance="n1", peer="n2"}', value: 1}
          - {labels: '{alertname="RaftkvClockAhead", instance="n3"}', value: 1}

  - name: all pods of one cluster are deleted after a minute, and one of another is pending from the start
    interval: 15s
    input_series:
      - {series: 'up{job="raftkv-db-a", instance="a-0"}', values: 1x4 stale}
      - {series: 'raftkv_raft_role{job="raftkv-db-a", instance="a-0", role="leader"}', values: 1x4 stale}
      - {series: 'up{job="raftkv-db-b", instance="b-0"}', values: 1x40}
      - {series: 'up{job="raftkv-db-b", instance="b-1"}', values: 1x40}
      - {series: 'raftkv_raft_role{job="raftkv-db-b", instance="b-0", role="leader"}', values: 1x40}
      - {series: 'up{job="raftkv-db-c", instance="c-0"}', values: 1x40}
      - {series: 'raftkv_raft_role{job="raftkv-db-c", instance="c-0", role="leader"}', values: 1x40}
      - {series: 'raftkv_expected_members{job="operator", namespace="db", cluster="b"}', values: 3x40}
      - {series: 'raftkv_expected_members{job="operator", namespace="db", cluster="c"}', values: 1x40}
      - {series: 'raftkv_expected_members{job="operator", namespace="db", cluster="never-started"}', values: 3x40}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: []}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RaftkvClusterMissing", job="raftkv-db-a"}', value: 1}
          - {labels: '{alertname="RaftkvMembersMissing", job="raftkv-db-b"}', value: 1}
          - {labels: '{alertname="RaftkvMembersMissing", job="raftkv-db-never-started"}', value: 1}

  - name: no pod ever started
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{alertname="RaftkvNoTargets"}', value: 1}]

  - name: of three clusters with hourly backups, one stops taking them and one never takes any
    interval: 1m
    input_series:
      - *scraped
      - *leads
      - {series: 'raftkv_backup_last_success_timestamp_seconds{job="raftkv-good", instance="n1"}', values: 0+60x300}
      - {series: 'raftkv_backup_last_success_timestamp_seconds{job="raftkv-good", instance="n2"}', values: 0x300}
      - {series: 'raftkv_backup_last_success_timestamp_seconds{job="raftkv-stops", instance="n1"}', values: 3600x300}
      - {series: 'raftkv_backup_last_success_timestamp_seconds{job="raftkv-never", instance="n1"}', values: 0x300}
      - {series: 'raftkv_backup_interval_seconds{job="raftkv-good", instance="n1"}', values: 3600x300}
      - {series: 'raftkv_backup_interval_seconds{job="raftkv-stops", instance="n1"}', values: 3600x300}
      - {series: 'raftkv_backup_interval_seconds{job="raftkv-never", instance="n1"}', values: 3600x300}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertname="RaftkvBackupOld", alertstate="firing"})
        eval_time: 3h
        exp_samples: [{labels: '{alertname="RaftkvBackupOld", job="raftkv-never"}', value: 1}]
      - expr: count by (alertname, job) (ALERTS{alertname="RaftkvBackupOld", alertstate="firing"})
        eval_time: 4h
        exp_samples:
          - {labels: '{alertname="RaftkvBackupOld", job="raftkv-never"}', value: 1}
          - {labels: '{alertname="RaftkvBackupOld", job="raftkv-stops"}', value: 1}
