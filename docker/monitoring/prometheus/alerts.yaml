# docs/reference/metrics.md describes the metrics. `promtool test rules alerts.test.yaml` tests these rules against simulated failures.
groups:
  - name: raftkv
    rules:
      - alert: RaftkvNodeDown
        expr: up{job=~"raftkv.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is down"
          remedy: >-
            Check that its process is running, and read the end of its log. A starting node serves metrics only after it has
            loaded its data; until then /ready shows the progress. The cluster is available while a majority of voters is up.

      # If no node responds there are no roles to sum, and the second operand supplies 0.
      - alert: RaftkvNotOneLeader
        expr: >-
          (sum by (job) (raftkv_raft_role{role="leader"}) or 0 * sum by (job) (up{job=~"raftkv.*"})) != 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} leaders: it accepts no writes, or is partitioned"
          remedy: >-
            Start nodes until a majority of the voters is running, and check that they can reach each other's peer ports. If a
            majority is permanently lost, use raftkv recover.

      # Service discovery drops absent and pending pods, so they have no `up` series. These three rules notice that.
      - alert: RaftkvClusterMissing
        expr: count by (job) (last_over_time(up{job=~"raftkv.*"}[1d])) unless count by (job) (up{job=~"raftkv.*"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Every node of {{ $labels.job }} has disappeared from service discovery"
          remedy: "Check for deleted or pending pods. If the cluster was deleted on purpose, silence this alert; it ends after a day."

      - alert: RaftkvNoTargets
        expr: absent(up{job=~"raftkv.*"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus knows no raftkv node"
          remedy: "Check for deleted or pending pods, and that the name of the scrape job starts with raftkv."

      # The operator exports the expected number. The job's name is the one in docs/operations/kubernetes.md.
      - alert: RaftkvMembersMissing
        expr: >-
          max by (job) (label_replace(label_join(raftkv_expected_members, "job", "-", "namespace", "cluster"), "job", "raftkv-$1", "job", "(.+)")) > 0
          unless on (job) (count by (job) (up{job=~"raftkv.*"})
          >= max by (job) (label_replace(label_join(raftkv_expected_members, "job", "-", "namespace", "cluster"), "job", "raftkv-$1", "job", "(.+)")))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has fewer pods with an address than its {{ $value }} members"
          remedy: "kubectl describe shows why a pod is pending, and the RaftkvCluster's conditions why one is absent."

      # These three follow the verdict of raftkv cluster status, so they also cover problems that have no rule of their own.
      - alert: RaftkvUnavailable
        expr: min by (job) (raftkv_health{verdict="unavailable"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Writes to {{ $labels.job }} fail"
          remedy: "raftkv cluster status gives the reasons."

      - alert: RaftkvDegraded
        expr: max by (job) (raftkv_health{verdict="degraded"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is degraded"
          remedy: "raftkv cluster status gives the reasons."

      - alert: RaftkvMemberUnhealthy
        expr: max by (job, member) (raftkv_member_healthy) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} of {{ $labels.job }} is unhealthy, so the cluster tolerates fewer failures"
          remedy: "raftkv cluster status gives the reason. Restart no other member without a restart permit."

      - alert: RaftkvElectionsGoOn
        expr: max by (job) (rate(raftkv_raft_leader_changes_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps changing its leader"
          remedy: >-
            Look for a CPU, disk or network that is too slow for election_timeout_ms. If that cannot be fixed, raise the setting
            on every node.

      - alert: RaftkvHalted
        expr: raftkv_raft_halted == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} stopped serving"
          remedy: "Its /health endpoint and its log give the cause and the fix."

      - alert: RaftkvApplyPaused
        expr: raftkv_raft_apply_paused == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has stopped applying log entries"
          remedy: "RAFT.STATUS apply_paused waiting_for shows the cause. Follow the runbook in docs/runbooks/failed-apply.md."

      - alert: RaftkvInternalError
        expr: increase(raftkv_internal_errors_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} hit a bug in raftkv ({{ $labels.where }})"
          remedy: "Search its log for 'internal error' and report the traceback. Until it is fixed, avoid the request that causes it."

      - alert: RaftkvDigestConflict
        expr: raftkv_digest_conflict == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} differs from another replica, and serves no data"
          remedy: "Start the voters that are down. If all are up, choose the correct replica and run RAFT.REPAIR on the others."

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
          summary: "{{ $labels.instance }} of {{ $labels.job }} diverged from the majority"
          remedy: "The node repairs itself. The cause is a bug or faulty memory, so keep its log and snapshots/replaced for analysis."

      - alert: RaftkvStateRepairStuck
        expr: raftkv_state_repair_active == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has not received a snapshot to repair its state"
          remedy: "Check that the other members are running and can write snapshots, and that this node has free disk space."

      - alert: RaftkvNotVerified
        expr: raftkv_digest_verified_age_seconds > 1800
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has not verified its digest against a majority for {{ $value | humanizeDuration }}"
          remedy: "A majority must be up, upgraded and able to fork. The logs show why a digest failed."

      - alert: RaftkvMemberUnreachable
        expr: raftkv_raft_peer_connected == 0 and on (job, instance) raftkv_raft_role{role="leader"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} of {{ $labels.job }} is not connected to the leader, {{ $labels.instance }}"
          remedy: "Check that the member is running and that both can reach each other's peer port. If it is permanently lost, use raftkv cluster replace."

      - alert: RaftkvMembersChangeStuck
        expr: max by (job) (raftkv_raft_changing) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A membership change in {{ $labels.job }} cannot reach a majority"
          remedy: "raftkv cluster status shows which nodes are unreachable. Start them."

      - alert: RaftkvBehind
        expr: raftkv_raft_commit_index - raftkv_raft_applied_index > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is {{ $value }} log entries behind"
          remedy: "The node cannot keep up. Give it a dedicated CPU core, or send fewer long commands (SLOWLOG GET)."

  - name: raftkv-disk
    rules:
      - alert: RaftkvDiskFull
        expr: max by (job, member, kind) (raftkv_alarm) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} rejects writes that use space: {{ $labels.member }} raised the alarm {{ $labels.kind }}"
          remedy: "Free disk space on {{ $labels.member }}, or delete keys. The alarm clears above disk_high_bytes."

      - alert: RaftkvDiskFillsUp
        expr: raftkv_disk_free_bytes < 1024 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has {{ $value | humanize1024 }}B of disk left"
          remedy: "Enlarge the disk or delete keys. Below disk_low_bytes the whole cluster rejects writes that use space."

      - alert: RaftkvDiskStalls
        expr: max_over_time(raftkv_disk_wait_seconds[1m]) > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} of {{ $labels.job }} stalls writes for {{ $value | humanizeDuration }}"
          remedy: "Check what else uses this disk, and the system log for disk errors. Replace the disk or move the node."

      - alert: RaftkvDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(raftkv_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 fsync latency of {{ $labels.instance }} of {{ $labels.job }} is {{ $value | humanizeDuration }}"
          remedy: "Every write waits for the disks of a majority. Use dedicated local SSDs."

      - alert: RaftkvSnapshotsFail
        expr: increase(raftkv_snapshots_failed_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot write its snapshot, so its log grows"
          remedy: "Its log shows the cause, usually a full disk or too little memory to fork."

      - alert: RaftkvArchiveFails
        expr: raftkv_archive_working == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot archive"
          remedy: "Its log shows the cause. Fix archive_dir before the retained log reaches archive_retain_bytes, or the archive gets a gap."

      - alert: RaftkvArchiveBehind
        expr: raftkv_archive_lag_seconds > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.instance }} of {{ $labels.job }} is {{ $value | humanizeDuration }} behind"
          remedy: "The disk of archive_dir is too slow, or archive_file_s is above five minutes. In the latter case, raise this alert's threshold."

      # The timestamp is 0 before the first backup, which therefore has 30 minutes.
      - alert: RaftkvBackupOld
        expr: >-
          time() - max by (job) (raftkv_backup_last_success_timestamp_seconds) > 2 * max by (job) (raftkv_backup_interval_seconds)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has had no successful backup for two intervals"
          remedy: "backup_error in INFO persistence gives the cause. Check backup_to, the credentials and the store."

      - alert: RaftkvRestoreAtRisk
        expr: max by (job, kind) (raftkv_problem{effect="backup"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A restore of {{ $labels.job }} may fail or lose writes: {{ $labels.kind }}"
          remedy: "raftkv cluster status gives the cause, and the first and last restorable time."

  - name: raftkv-memory
    rules:
      - alert: RaftkvMemoryFull
        expr: max by (job) (raftkv_memory_full) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} rejects writes: its data is above maxmemory"
          remedy: "Delete keys, raise maxmemory, or choose a maxmemory-policy that can evict them or move them to disk (CONFIG SET, on any node)."

      - alert: RaftkvMemoryFillsUp
        expr: raftkv_memory_warning == 1 unless on (job, instance) raftkv_memory_limit_bytes{policy=~"allkeys-.*|tier"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The data of {{ $labels.instance }} of {{ $labels.job }} is above memory_warning_threshold"
          remedy: "Writes are rejected at maxmemory if no key can be evicted. Delete keys, or raise maxmemory."

  - name: raftkv-tiering
    rules:
      - alert: RaftkvTierMemoryPinned
        expr: raftkv_memory_warning == 1 and on (job, instance) raftkv_memory_limit_bytes{policy="tier"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The memory that {{ $labels.instance }} of {{ $labels.job }} cannot spill is above memory_warning_threshold"
          remedy: "Keys, small values and large collections stay in memory. Raise maxmemory, delete keys or add a shard."

      - alert: RaftkvTierWritesFail
        expr: increase(raftkv_tier_write_errors_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot move values to disk"
          remedy: "Its log shows the cause, usually a full disk under tier_dir."

      - alert: RaftkvTierStalls
        expr: rate(raftkv_tier_write_stalls_total[2m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk tier of {{ $labels.instance }} of {{ $labels.job }} does not keep up with writes"
          remedy: "Put tier_dir on a faster disk, raise maxmemory or add a shard."

      - alert: RaftkvTierReadsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(raftkv_tier_read_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 latency of cold reads on {{ $labels.instance }} of {{ $labels.job }} is {{ $value | humanizeDuration }}"
          remedy: "Writes to cold keys also wait for these reads. Put tier_dir on a local SSD, or raise maxmemory."

  - name: raftkv-tls
    rules:
      - alert: RaftkvCertificateExpires
        expr: raftkv_tls_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate in {{ $labels.setting }} of {{ $labels.instance }} of {{ $labels.job }} has {{ $value | humanizeDuration }} left"
          remedy: "Replace the file; the node reloads it automatically. For short-lived certificates, lower this alert's threshold."

      - alert: RaftkvCertificateRefused
        expr: raftkv_tls_files_refused == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot use its changed TLS files, and would not start with them"
          remedy: "Its log shows which file is invalid and why. The old certificate stays in use until it is fixed."

  - name: raftkv-eventual
    rules:
      - alert: RaftkvEventualBehind
        expr: raftkv_eventual_behind_seconds > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} has received no updates from {{ $labels.peer }} for {{ $value | humanizeDuration }}"
          remedy: "Check that {{ $labels.peer }} is running and that both can reach each other's peer port. Both keep accepting writes."

      - alert: RaftkvClockAhead
        expr: increase(raftkv_eventual_ahead_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} receives writes with timestamps too far in the future"
          remedy: "Synchronize the clocks of all nodes (NTP, chrony). The writes are applied once the local clock catches up."
