# What each metric means: docs/metrics.md. `promtool test rules alerts.test.yaml` plays failures against these rules.
groups:
  - name: raftkv
    rules:
      - alert: RaftkvNodeDown
        expr: up{job=~"raftkv.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} does not answer"
          remedy: >-
            See whether its process runs, and what its log says last. A node that loads its data answers here when it
            has done so; until then /ready says how far it is. The cluster serves while a majority of its voters does.

      # Without any node that answers there is no role to add up; then the second part says 0.
      - alert: RaftkvNotOneLeader
        expr: >-
          (sum by (job) (raftkv_raft_role{role="leader"}) or 0 * sum by (job) (up{job=~"raftkv.*"})) != 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} leaders: it takes no writes, or is cut in two"
          remedy: >-
            Start nodes until a majority of the voters runs, and see that they reach each other's peer ports. If a
            majority is lost for good: raftkv recover.

      - alert: RaftkvElectionsGoOn
        expr: max by (job) (rate(raftkv_raft_leader_changes_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} changes its leader again and again"
          remedy: >-
            Look for a processor, disk or network that is too slow for election_timeout_ms, and raise that setting on
            every node if it cannot be helped.

      - alert: RaftkvHalted
        expr: raftkv_raft_halted == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} stopped serving"
          remedy: "Its /health and its log say why, and what to do."

      - alert: RaftkvApplyPaused
        expr: raftkv_raft_apply_paused == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} applies no log entries"
          remedy: "RAFT.STATUS apply_paused waiting_for says why. Follow the runbook in docs/failed-apply.md."

      - alert: RaftkvInternalError
        expr: increase(raftkv_internal_errors_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} hit a bug in raftkv ({{ $labels.where }})"
          remedy: "Search its log for 'internal error' and report the traceback. Until it is fixed, avoid the request that causes it."

      - alert: RaftkvDigestConflict
        expr: raftkv_digest_conflict == 1
        labels: {severity: critical}
        annotations:
          summary: "The replicas of {{ $labels.job }} hold different data, and no majority agrees"
          remedy: "Start the voters that are down. If all are up, choose the right one and run RAFT.REPAIR on the others."

      - alert: RaftkvBadValue
        expr: raftkv_bad_values > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} holds a value that cannot be digested or saved"
          remedy: "RAFT.STATUS bad_values names the keys. Delete them, and report the bug."

      - alert: RaftkvReplicaDiverged
        expr: increase(raftkv_digest_mismatches_total[1h]) > 0 or raftkv_digest_mismatches_total > 0 unless raftkv_digest_mismatches_total offset 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} differed from the majority"
          remedy: "It repairs itself. The cause is a bug or bad memory: keep its log and snapshots/replaced."

      - alert: RaftkvStateRepairStuck
        expr: raftkv_state_repair_active == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} gets no snapshot to repair its state"
          remedy: "See whether the other members run and can write snapshots, and whether its disk has room."

      - alert: RaftkvNotVerified
        expr: raftkv_digest_verified_age_seconds > 1800
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has not agreed with a majority for {{ $value | humanizeDuration }}"
          remedy: "A majority must be up, upgraded and able to fork. Their logs say why a digest failed."

      - alert: RaftkvMemberUnreachable
        expr: raftkv_raft_peer_connected == 0 and on (job, instance) raftkv_raft_role{role="leader"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} of {{ $labels.job }} has no link to the leader, {{ $labels.instance }}"
          remedy: "See whether the member runs, and whether both reach each other's peer port. Gone for good: raftkv cluster replace."

      - alert: RaftkvMembersChangeStuck
        expr: max by (job) (raftkv_raft_changing) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A change of the members of {{ $labels.job }} finds no majority"
          remedy: "raftkv cluster status shows who does not answer; start those nodes."

      - alert: RaftkvBehind
        expr: raftkv_raft_commit_index - raftkv_raft_applied_index > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is {{ $value }} log entries behind"
          remedy: "It cannot keep up: give it a processor core of its own, or send fewer long commands (SLOWLOG GET)."

  - name: raftkv-disk
    rules:
      - alert: RaftkvDiskFull
        expr: max by (job, member, kind) (raftkv_alarm) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses what takes space: {{ $labels.member }} raised the alarm {{ $labels.kind }}"
          remedy: "Make room on the disk of {{ $labels.member }}, or delete keys; the alarm ends above disk_high_bytes."

      - alert: RaftkvDiskFillsUp
        expr: raftkv_disk_free_bytes < 1024 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has {{ $value | humanize1024 }}B of disk left"
          remedy: "Enlarge the disk or delete keys: below disk_low_bytes the whole cluster refuses what takes space."

      - alert: RaftkvDiskStalls
        expr: max_over_time(raftkv_disk_wait_seconds[1m]) > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} of {{ $labels.job }} keeps writes waiting for {{ $value | humanizeDuration }}"
          remedy: "Look at what else uses this disk, and at the system's log for its errors; replace it or move the node."

      - alert: RaftkvDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(raftkv_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred syncs of {{ $labels.instance }} of {{ $labels.job }} takes {{ $value | humanizeDuration }}"
          remedy: "Writes are as slow as the disks of a majority: use local SSDs, and nothing else on them."

      - alert: RaftkvSnapshotsFail
        expr: increase(raftkv_snapshots_failed_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot write its snapshot, so its log grows"
          remedy: "Its log says why; mostly there is no room on the disk, or no memory for a second process."

      - alert: RaftkvArchiveFails
        expr: raftkv_archive_working == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot archive"
          remedy: "Its log says why. Mend archive_dir before the log kept for it reaches archive_retain_bytes: then a gap follows."

      - alert: RaftkvArchiveBehind
        expr: raftkv_archive_lag_seconds > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.instance }} of {{ $labels.job }} is {{ $value | humanizeDuration }} behind"
          remedy: "The disk of archive_dir is too slow, or archive_file_s is above five minutes: then raise this limit."

  - name: raftkv-memory
    rules:
      - alert: RaftkvMemoryFull
        expr: max by (job) (raftkv_memory_full) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses writes: its data is above maxmemory"
          remedy: "Delete keys, raise maxmemory, or choose a maxmemory-policy that may evict them (CONFIG SET, at any node)."

      - alert: RaftkvMemoryFillsUp
        expr: raftkv_memory_warning == 1 unless on (job, instance) raftkv_memory_limit_bytes{policy=~"allkeys-.*"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The data of {{ $labels.instance }} of {{ $labels.job }} is above memory_warning_threshold"
          remedy: "Writes are refused at maxmemory when no key may be evicted. Delete keys, or raise maxmemory."

  - name: raftkv-tls
    rules:
      - alert: RaftkvCertificateExpires
        expr: raftkv_tls_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate in {{ $labels.setting }} of {{ $labels.instance }} of {{ $labels.job }} has {{ $value | humanizeDuration }} left"
          remedy: "Replace the file; the node reads it by itself. With certificates that live for days only, lower this limit."

      - alert: RaftkvCertificateRefused
        expr: raftkv_tls_files_refused == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot use its changed TLS files, and would not start with them"
          remedy: "Its log says which file is wrong, and how. Until that is mended, the old certificate serves."

  - name: raftkv-eventual
    rules:
      - alert: RaftkvEventualBehind
        expr: raftkv_eventual_behind_seconds > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has heard nothing new from {{ $labels.peer }} for {{ $value | humanizeDuration }}"
          remedy: "See whether {{ $labels.peer }} runs, and whether both reach each other's peer port. Both go on taking writes."

      - alert: RaftkvClockAhead
        expr: increase(raftkv_eventual_ahead_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} gets writes whose date is too far ahead"
          remedy: "Set the clocks of all nodes (NTP, chrony). The writes are taken when their time has come."
