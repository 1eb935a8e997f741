# Alerts for Prometheus. docs/reference/monitoring.md#alerts says what to do for each.
# Each rule keeps the label `namespace`, which tells the clusters of one Prometheus apart.
groups:
  - name: mq9
    rules:
      - alert: Mq9Down
        # The second part finds servers whose job has another name.
        expr: up{job=~".*mq9.*"} == 0 or up == 0 and on (namespace, job) count by (namespace, job) (last_over_time(mq9_build_info[1d]))
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: Mq9TargetsVanished
        # Service discovery drops the target of a pod that cannot be scheduled, so `up` is absent, not 0.
        # The last target of a job leaves nobody to report this. The next two alerts cover the others.
        expr: count by (namespace, job) (last_over_time(mq9_build_info[1d])) unless on (namespace, job) up
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus has no target left for the job {{ $labels.job }}: its servers are gone, or nothing monitors them"
      - alert: Mq9ReplicasMissing
        expr: max by (namespace, job) (mq9_meta_slots_below_replication_factor > 0 or mq9_meta_slots_under_replicated > 0)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ $value }} slots lack a replica, so the next failure can stop them:
            `mq9 cluster status` says whether it is being rebuilt
      - alert: Mq9RebuildBlocked
        expr: max by (namespace, job) (mq9_meta_missing_brokers{rebuild="blocked"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            The replicas of {{ $value }} missing brokers cannot be rebuilt:
            `mq9 cluster status` says why
      - alert: Mq9MetaNodesMissing
        expr: max by (namespace, job) (mq9_meta_peers - mq9_meta_peers_connected) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "a meta node does not reach {{ $value }} of the others, so the majority is at risk or lost: see `mq9 cluster status`"
      - alert: Mq9ZoneLossStopsWrites
        expr: max by (namespace, job, zone) (mq9_meta_slots_needing_zone) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} slots would accept no messages without the zone {{ $labels.zone }}: add brokers in another zone"
      - alert: Mq9ZoneLossStopsMeta
        # The other nodes are no majority. A sole node is not meant to survive anything.
        expr: >-
          count by (namespace, job, zone) (mq9_meta_zone_info{zone!=""})
          > on (namespace, job) group_left max by (namespace, job) (mq9_meta_peers > 0) / 2
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "the zone {{ $labels.zone }} has {{ $value }} meta nodes, so no leader could be replaced after its loss: spread them"
      - alert: Mq9NotWritable
        expr: mq9_store_writable == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} rejects messages: its disk is full or has failed"
      - alert: Mq9SlotsUnavailable
        expr: max by (namespace) (mq9_meta_slots_not_writable) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} slots of the cluster accept no messages: see `mq9 cluster status`"
      - alert: Mq9SlotsNotServed
        # Brokers and meta nodes have different jobs, so only the namespace joins them.
        expr: max by (namespace) (mq9_meta_slots) - sum by (namespace) (mq9_cluster_slots_served) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "no broker serves {{ $value }} slots, so their mailboxes cannot be used: see `mq9 cluster status`, and the log of its brokers"
      - alert: Mq9LeaseLost
        expr: mq9_cluster_lease == 0 or mq9_cluster_reaches_meta == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no lease from the meta nodes: it does not reach most of them, or has too little CPU time"
      - alert: Mq9DamagedRecords
        expr: increase(mq9_damaged_records_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has corrupt records: see its log, and run `mq9 verify`"
      - alert: Mq9DiskAlmostFull
        # Acknowledged messages and finished tasks count as available. The second line is for other
        # programs on the same disk.
        expr: >-
          mq9_disk_available_bytes < 0.5 * mq9_disk_reserve_bytes
          or mq9_disk_free_bytes < 0.25 * mq9_disk_reserve_bytes
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk space left, and cannot reclaim more"
      - alert: Mq9MailboxAlmostFull
        expr: mq9_mailboxes_almost_full > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} mailboxes on {{ $labels.instance }} will soon refuse new work: mq9 check server names them"
      - alert: Mq9QuotaAlmostFull
        expr: max without (instance, pod) (mq9_quotas_almost_full) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} quotas of bytes will soon refuse new work: mq9 check server names them"
      - alert: Mq9HistoryEvicted
        # A busy mailbox does this in normal operation, so it should wake nobody.
        expr: >-
          increase(mq9_tasks_evicted_total[15m]) > 0 or increase(mq9_tasks_trimmed_total[15m]) > 0
          or increase(mq9_disk_reclaimed_bytes_total[15m]) > 0 or increase(mq9_outputs_dropped_total[15m]) > 0
        labels: { severity: info }
        annotations:
          summary: "To free space, {{ $labels.instance }} deletes finished tasks, steps, live output or acknowledged messages early"
      - alert: Mq9AuditEventsEvicted
        expr: increase(mq9_audit_events_evicted_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} deletes audit events before the end of their retention: raise --audit-max-bytes"
      - alert: Mq9ArchiveFails
        expr: mq9_archive_works == 0 unless mq9_archive_missing_objects > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use its archive, and keeps old messages on its disk: see its log"
      - alert: Mq9BackupTooOld
        # For daily backups. The newest one counts, because a backup can leave out a broker that is
        # down. The second line is for a job that has never succeeded.
        expr: >-
          (min by (namespace, job) (mq9_backup_age_seconds)
          or max by (namespace, job) (mq9_backup_pending_seconds)) > 30 * 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} has had no complete backup for {{ $value | humanizeDuration }}: see the log of the backup job"
      - alert: Mq9ArchiveObjectsMissing
        expr: mq9_archive_missing_objects > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Readers on {{ $labels.instance }} wait for {{ $value }} missing objects of the archive: its log says how to skip them"
      - alert: Mq9MaintenanceStalled
        expr: max by (namespace) (mq9_meta_jobs_stalled) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} copies, moves, splits or hand-overs of shards make no progress: `mq9 cluster status` says why"
      - alert: Mq9ClockWrong
        expr: abs(mq9_cluster_clock_error_seconds) > 5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "the clock of {{ $labels.instance }} differs by {{ $value | humanizeDuration }} from those of most machines: check its NTP"
      - alert: Mq9MessagesNotProcessed
        expr: mq9_oldest_message_age_seconds > 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "a message on {{ $labels.instance }} has waited for {{ $value | humanizeDuration }}: see `mq9 top`"
      - alert: Mq9TasksWaitForAnswers
        expr: mq9_tasks_asking > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} tasks on {{ $labels.instance }} wait for an answer: see `mq9 task ls --state input-required`"
      - alert: Mq9TasksPaused
        expr: mq9_tasks_paused > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} tasks on {{ $labels.instance }} do not replay: roll the workers back; `mq9 task show` has the mismatch"
      - alert: Mq9TasksKeepDeferring
        expr: mq9_tasks_kept_error > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} tasks on {{ $labels.instance }} keep deferring, and their failed call never runs again: `mq9 task show` has the remedies"
      - alert: Mq9TasksWaitForGoneAgent
        expr: mq9_tasks_agent_gone > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} routed tasks on {{ $labels.instance }} wait for an agent that is gone: start it again, or cancel them"
      - alert: Mq9DeliveryPaused
        expr: mq9_mailboxes_paused > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "delivery is paused in {{ $value }} mailboxes on {{ $labels.instance }}: see `mq9 agent ls` or the console, and resume them"
      - alert: Mq9SchedulesKeepSkipping
        expr: mq9_schedules_skipping > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} schedules on {{ $labels.instance }} keep skipping runs, because their last task stays open: see `mq9 schedule ls`"
      - alert: Mq9GuardVerdictsLate
        expr: increase(mq9_guard_late_verdicts_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "a guard answers {{ $labels.instance }} too late, so `guard-down` decides without its verdict: raise --guard-timeout-s"
      - alert: Mq9TasksFail
        expr: increase(mq9_tasks_failed_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "tasks on {{ $labels.instance }} have failed: `mq9 task ls ADDRESS --state failed` shows the reasons"
      - alert: Mq9MailboxesNotRead
        expr: mq9_mailboxes_unread > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "messages wait in {{ $value }} mailboxes on {{ $labels.instance }} that nobody has ever read: see the console"
      - alert: Mq9LeadersUneven
        expr: max by (namespace) (mq9_cluster_slots_led) > 8 + 1.5 * avg by (namespace) (mq9_cluster_slots_led)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "one broker leads {{ $value }} slots, and the others few: see `mq9 cluster status`"
      - alert: Mq9PeerUnreachable
        expr: max by (namespace, job, peer) (mq9_peer_connected) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "there is no link to the cluster {{ $labels.peer }}, and messages for it wait: `mq9 peers` shows the reason"
      - alert: Mq9PeerMessagesWait
        expr: mq9_peer_oldest_seconds > 900 and mq9_peer_connected == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "a mailbox of the cluster {{ $labels.peer }} does not take its messages: `mq9 peers` shows the reason"
      - alert: Mq9PeerOutboxAlmostFull
        expr: mq9_peer_waiting_bytes > ignoring (peer) group_left 0.7 * mq9_peer_limit_bytes
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} will soon reject messages for the cluster {{ $labels.peer }}: see --peer-max-bytes"
      - alert: Mq9PeerRefusesMessages
        expr: increase(mq9_peer_refused_messages_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "messages for the cluster {{ $labels.peer }} were refused: see `mq9 dlq ls refused.{{ $labels.peer }}`"
      - alert: Mq9DeadLetters
        expr: increase(mq9_dead_letters_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "consumers on {{ $labels.instance }} repeatedly failed to process messages"
      - alert: Mq9MqttQueuesDrop
        expr: increase(mq9_mqtt_dropped_messages_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "full queues of MQTT sessions on {{ $labels.instance }} have dropped messages: see `mq9 mqtt ls`"
      - alert: Mq9AuthenticationFailures
        expr: rate(mq9_auth_failures_total[5m]) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "clients of {{ $labels.instance }} send wrong credentials"
      - alert: Mq9BrokerSlow
        expr: mq9_cluster_slow == 1 or mq9_commit_stuck_seconds > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is much slower than its peers, or its disk hangs: see `mq9 check cluster` and its /healthz"
      - alert: Mq9SlowCommits
        expr: histogram_quantile(0.99, sum by (namespace, instance, le) (rate(mq9_commit_sync_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the disk of {{ $labels.instance }} needs {{ $value | humanizeDuration }} for a commit (p99)"
      - alert: Mq9SlowRequests
        expr: increase(mq9_slow_request_seconds_count[3m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "requests on {{ $labels.instance }} keep being slow, with the cause {{ $labels.cause }}: see the log `mq9.slow`"
          runbook: "docs/reference/monitoring.md#slow-requests"
      - alert: Mq9Stalls
        expr: increase(mq9_stalls_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has stalled, with the cause {{ $labels.cause }}: see the log `mq9.slow`"
          runbook: "docs/reference/monitoring.md#slow-requests"
