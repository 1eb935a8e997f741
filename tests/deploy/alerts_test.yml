# `promtool test rules` runs this file: series over time, and the alerts that must fire.
rule_files: [../../deploy/alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="mq9-broker", instance="b1"}', values: "1x3 0x20" }
      - { series: 'up{job="prod-mq9-broker", instance="b2"}', values: "1x3 0x20" }
      - { series: 'up{job="messages", instance="b3"}', values: "1x3 0x20" }
      - { series: 'up{job="other", instance="x"}', values: "0x20" }
      - { series: 'mq9_build_info{job="messages", instance="b3"}', values: "1x3 _x20" }
      - { series: 'mq9_meta_slots{instance="m1"}', values: "256x20" }
      - { series: 'mq9_cluster_slots_served{instance="b1"}', values: "256x3 200x20" }
      - { series: 'mq9_cluster_slots_led{instance="b1"}', values: "86x3 240x20" }
      - { series: 'mq9_cluster_slots_led{instance="b2"}', values: "85x3 10x20" }
      - { series: 'mq9_cluster_slots_led{instance="b3"}', values: "85x3 6x20" }
      - { series: 'mq9_cluster_lease{instance="b1"}', values: "1x3 0x20" }
      - { series: 'mq9_cluster_slow{instance="b1"}', values: "0x3 1x20" }
      - { series: 'mq9_commit_stuck_seconds{instance="b2"}', values: "0x3 60+60x20" }
      - { series: 'mq9_commit_stuck_seconds{instance="b3"}', values: "0.5x20" }
      - { series: 'mq9_tasks_failed_total{instance="b1"}', values: "7x10 8x10" }
      - { series: 'mq9_mailboxes_unread{instance="b1"}', values: "0x3 2x90" }
      - { series: 'mq9_mailboxes_almost_full{instance="b1"}', values: "0x3 1x20" }
      - { series: 'mq9_mailboxes_almost_full{instance="b2"}', values: "0x20" }
      - { series: 'mq9_quotas_almost_full{instance="b1"}', values: "0x3 1x20" }
      - { series: 'mq9_quotas_almost_full{instance="b2"}', values: "0x3 1x20" }
      - { series: 'mq9_store_writable{instance="b1"}', values: "1x3 0x20" }
      - { series: 'mq9_meta_slots_not_writable{instance="m1"}', values: "0x20" }
      - { series: 'mq9_meta_slots_not_writable{instance="m2"}', values: "0x3 5x17" }
      - { series: 'mq9_meta_jobs_stalled{instance="m2"}', values: "0x3 2x17" }
      - { series: 'mq9_meta_missing_brokers{instance="m2", rebuild="blocked"}', values: "0x3 1x17" }
      - { series: 'mq9_meta_missing_brokers{instance="m2", rebuild="done"}', values: "1x20" }
      - { series: 'mq9_disk_available_bytes{instance="b1"}', values: "1000x3 40x20" }
      - { series: 'mq9_disk_reserve_bytes{instance="b1"}', values: "100x20" }
      - { series: 'mq9_cluster_clock_error_seconds{instance="b1"}', values: "0.1x3 -3600x20" }
      - { series: 'mq9_oldest_message_age_seconds{instance="b1"}', values: "10x3 4000x20" }
      - { series: 'mq9_tasks_asking{instance="b1"}', values: "0x3 2x90" }
      - { series: 'mq9_dead_letters_total{instance="b1"}', values: "7x10 8x10" }
      - { series: 'mq9_mqtt_dropped_messages_total{instance="b1"}', values: "7x10 8x10" }
      - { series: 'mq9_damaged_records_total{instance="b1"}', values: "0x10 1x10" }
      - { series: 'mq9_auth_failures_total{instance="b1"}', values: "0+60x20" }
      - { series: 'mq9_commit_sync_seconds_bucket{instance="b1", le="0.25"}', values: "0x20" }
      - { series: 'mq9_commit_sync_seconds_bucket{instance="b1", le="0.5"}', values: "0+100x20" }
      - { series: 'mq9_commit_sync_seconds_bucket{instance="b1", le="+Inf"}', values: "0+100x20" }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"}) or vector(0)', eval_time: 3m, exp_samples: [{ labels: "{}", value: 0 }] }
      - expr: 'sort(count by (alertname) (ALERTS{alertstate="firing"}))'
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="Mq9Down"}', value: 3 }
          - { labels: '{alertname="Mq9SlotsNotServed"}', value: 1 }
          - { labels: '{alertname="Mq9LeaseLost"}', value: 1 }
          - { labels: '{alertname="Mq9TasksFail"}', value: 1 }
          - { labels: '{alertname="Mq9NotWritable"}', value: 1 }
          - { labels: '{alertname="Mq9SlotsUnavailable"}', value: 1 }
          - { labels: '{alertname="Mq9DamagedRecords"}', value: 1 }
          - { labels: '{alertname="Mq9DiskAlmostFull"}', value: 1 }
          - { labels: '{alertname="Mq9MailboxAlmostFull"}', value: 1 }
          - { labels: '{alertname="Mq9QuotaAlmostFull"}', value: 1 }
          - { labels: '{alertname="Mq9MaintenanceStalled"}', value: 1 }
          - { labels: '{alertname="Mq9RebuildBlocked"}', value: 1 }
          - { labels: '{alertname="Mq9ClockWrong"}', value: 1 }
          - { labels: '{alertname="Mq9MessagesNotProcessed"}', value: 1 }
          - { labels: '{alertname="Mq9DeadLetters"}', value: 1 }
          - { labels: '{alertname="Mq9MqttQueuesDrop"}', value: 1 }
          - { labels: '{alertname="Mq9AuthenticationFailures"}', value: 1 }
          - { labels: '{alertname="Mq9SlowCommits"}', value: 1 }
          - { labels: '{alertname="Mq9BrokerSlow"}', value: 2 }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing", alertname="Mq9LeadersUneven"})'
        eval_time: 22m
        exp_samples: [{ labels: '{alertname="Mq9LeadersUneven"}', value: 1 }]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing", alertname="Mq9MailboxesNotRead"})'
        eval_time: 66m
        exp_samples: [{ labels: '{alertname="Mq9MailboxesNotRead"}', value: 1 }]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing", alertname="Mq9TasksWaitForAnswers"})'
        eval_time: 70m
        exp_samples: [{ labels: '{alertname="Mq9TasksWaitForAnswers"}', value: 1 }]
  - interval: 1m
    input_series:
      - { series: 'mq9_tasks_paused{instance="b1"}', values: "0x3 2x9" }
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing", alertname="Mq9TasksPaused"})'
        eval_time: 6m
        exp_samples: [{ labels: '{alertname="Mq9TasksPaused"}', value: 1 }]
  - interval: 1m
    input_series:
      - { series: 'mq9_tasks_kept_error{instance="b1"}', values: "0x3 2x20" }
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing", alertname="Mq9TasksKeepDeferring"})'
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="Mq9TasksKeepDeferring"}', value: 1 }]
  - interval: 1m
    input_series:
      - { series: 'mq9_tasks_agent_gone{instance="b1"}', values: "0x3 2x9" }
      - { series: 'mq9_tasks_agent_gone{instance="b2"}', values: "0x3 2x2 0x6" }
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing", alertname="Mq9TasksWaitForGoneAgent"})'
        eval_time: 10m
        exp_samples: [{ labels: '{alertname="Mq9TasksWaitForGoneAgent"}', value: 1 }]
  - interval: 1m
    input_series:
      - { series: 'mq9_peer_connected{instance="b1", peer="away"}', values: "1x3 0x20" }
      - { series: 'mq9_peer_connected{instance="b1", peer="slow"}', values: "1x23" }
      - { series: 'mq9_peer_oldest_seconds{instance="b1", peer="away"}', values: "0x3 1000x20" }
      - { series: 'mq9_peer_oldest_seconds{instance="b1", peer="slow"}', values: "0x3 1000x20" }
      - { series: 'mq9_peer_waiting_bytes{instance="b1", peer="away"}', values: "0x3 800x20" }
      - { series: 'mq9_peer_waiting_bytes{instance="b1", peer="slow"}', values: "600x23" }
      - { series: 'mq9_peer_limit_bytes{instance="b1"}', values: "1000x23" }
      - { series: 'mq9_peer_refused_messages_total{instance="b1", peer="slow"}', values: "0x10 1x12" }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"}) or vector(0)', eval_time: 3m, exp_samples: [{ labels: "{}", value: 0 }] }
      - expr: 'count by (alertname, peer) (ALERTS{alertstate="firing"})'
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="Mq9PeerUnreachable", peer="away"}', value: 1 }
          - { labels: '{alertname="Mq9PeerMessagesWait", peer="slow"}', value: 1 }
          - { labels: '{alertname="Mq9PeerOutboxAlmostFull", peer="away"}', value: 1 }
          - { labels: '{alertname="Mq9PeerRefusesMessages", peer="slow"}', value: 1 }
  # A broker and a meta node of "prod" vanish with their targets. In "test", each restarts within minutes.
  - interval: 1m
    input_series:
      - { series: 'mq9_meta_slots_under_replicated{namespace="prod", job="meta", instance="m1"}', values: "0x3 256x30" }
      - { series: 'mq9_meta_slots_below_replication_factor{namespace="prod", job="meta", instance="m1"}', values: "0x3 256x30" }
      - { series: 'mq9_meta_peers{namespace="prod", job="meta", instance="m1"}', values: "2x34" }
      - { series: 'mq9_meta_peers_connected{namespace="prod", job="meta", instance="m1"}', values: "2x3 1x30" }
      - { series: 'mq9_meta_slots_needing_zone{namespace="prod", job="meta", instance="m1", zone="a"}', values: "_x3 256x30" }
      - { series: 'mq9_meta_slots_under_replicated{namespace="test", job="meta", instance="m1"}', values: "0x13 256x5 0x14" }
      - { series: 'mq9_meta_peers{namespace="test", job="meta", instance="m1"}', values: "2x34" }
      - { series: 'mq9_meta_peers_connected{namespace="test", job="meta", instance="m1"}', values: "2x13 1x5 2x14" }
      - { series: 'mq9_meta_slots_under_replicated{namespace="too-few", job="meta", instance="m1"}', values: "0x34" }
      - { series: 'mq9_meta_slots_below_replication_factor{namespace="too-few", job="meta", instance="m1"}', values: "0x3 256x30" }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"}) or vector(0)', eval_time: 12m, exp_samples: [{ labels: "{}", value: 0 }] }
      - expr: 'count by (alertname, namespace, zone) (ALERTS{alertstate="firing"})'
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="Mq9ReplicasMissing", namespace="prod"}', value: 1 }
          - { labels: '{alertname="Mq9ReplicasMissing", namespace="too-few"}', value: 1 }
          - { labels: '{alertname="Mq9MetaNodesMissing", namespace="prod"}', value: 1 }
          - { labels: '{alertname="Mq9ZoneLossStopsWrites", namespace="prod", zone="a"}', value: 1 }
  # The only target of "single" vanishes. That of "moved" returns with another address.
  - interval: 1m
    input_series:
      - { series: 'up{job="single", instance="a"}', values: "1x3 stale" }
      - { series: 'mq9_build_info{job="single", instance="a"}', values: "1x3 stale" }
      - { series: 'up{job="moved", instance="b"}', values: "1x3 stale" }
      - { series: 'mq9_build_info{job="moved", instance="b"}', values: "1x3 stale" }
      - { series: 'up{job="moved", instance="c"}', values: "_x6 1x30" }
      - { series: 'up{job="other", instance="x"}', values: "1x3 stale" }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"}) or vector(0)', eval_time: 8m, exp_samples: [{ labels: "{}", value: 0 }] }
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="Mq9TargetsVanished", job="single"}', value: 1 }]
  - interval: 1m
    input_series:
      - { series: 'mq9_disk_reserve_bytes{instance="history"}', values: "100x20" }
      - { series: 'mq9_disk_free_bytes{instance="history"}', values: "99x20" }
      - { series: 'mq9_disk_available_bytes{instance="history"}', values: "80x20" }
      - { series: 'mq9_disk_reserve_bytes{instance="backlog"}', values: "100x20" }
      - { series: 'mq9_disk_free_bytes{instance="backlog"}', values: "130x20" }
      - { series: 'mq9_disk_available_bytes{instance="backlog"}', values: "40x20" }
      - { series: 'mq9_disk_reserve_bytes{instance="shared"}', values: "100x20" }
      - { series: 'mq9_disk_free_bytes{instance="shared"}', values: "20x20" }
      - { series: 'mq9_disk_available_bytes{instance="shared"}', values: "80x20" }
    promql_expr_test:
      - expr: 'count by (instance) (ALERTS{alertstate="firing", alertname="Mq9DiskAlmostFull"})'
        eval_time: 15m
        exp_samples:
          - { labels: '{instance="backlog"}', value: 1 }
          - { labels: '{instance="shared"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'mq9_audit_events_evicted_total{instance="full"}', values: "0+10x20" }
      - { series: 'mq9_audit_events_evicted_total{instance="enlarged"}', values: "50x20" }
    promql_expr_test:
      - expr: 'count by (instance) (ALERTS{alertstate="firing", alertname="Mq9AuditEventsEvicted"})'
        eval_time: 15m
        exp_samples: [{ labels: '{instance="full"}', value: 1 }]
  - interval: 1m
    input_series:
      - { series: 'mq9_tasks_evicted_total{instance="tasks"}', values: "0+10x20" }
      - { series: 'mq9_tasks_trimmed_total{instance="steps"}', values: "0+10x20" }
      - { series: 'mq9_disk_reclaimed_bytes_total{instance="disk"}', values: "0+10x20" }
      - { series: 'mq9_outputs_dropped_total{instance="output"}', values: "0+10x20" }
      - { series: 'mq9_tasks_evicted_total{instance="enlarged"}', values: "50x20" }
    promql_expr_test:
      - expr: 'count(ALERTS{alertstate="firing", alertname="Mq9HistoryEvicted"})'
        eval_time: 15m
        exp_samples: [{ labels: "{}", value: 4 }]
  # Three meta nodes in two zones, in three zones, and without zones.
  - interval: 1m
    input_series:
      - { series: 'mq9_meta_zone_info{job="two", instance="1", zone="a"}', values: "1x20" }
      - { series: 'mq9_meta_zone_info{job="two", instance="2", zone="a"}', values: "1x20" }
      - { series: 'mq9_meta_zone_info{job="two", instance="3", zone="b"}', values: "1x20" }
      - { series: 'mq9_meta_zone_info{job="three", instance="1", zone="a"}', values: "1x20" }
      - { series: 'mq9_meta_zone_info{job="three", instance="2", zone="b"}', values: "1x20" }
      - { series: 'mq9_meta_zone_info{job="three", instance="3", zone="c"}', values: "1x20" }
      - { series: 'mq9_meta_zone_info{job="none", instance="1"}', values: "1x20" }
      - { series: 'mq9_meta_zone_info{job="none", instance="2"}', values: "1x20" }
      - { series: 'mq9_meta_zone_info{job="sole", instance="1", zone="a"}', values: "1x20" }
      - { series: 'mq9_meta_peers{job="sole", instance="1"}', values: "0x20" }
      - { series: 'mq9_meta_peers{job="two", instance="1"}', values: "2x20" }
      - { series: 'mq9_meta_peers{job="three", instance="1"}', values: "2x20" }
      - { series: 'mq9_meta_peers{job="none", instance="1"}', values: "2x20" }
    promql_expr_test:
      - expr: 'count by (alertname, job, zone) (ALERTS{alertstate="firing"})'
        eval_time: 16m
        exp_samples: [{ labels: '{alertname="Mq9ZoneLossStopsMeta", job="two", zone="a"}', value: 1 }]
  # A disk that stays slow, one stall of the event loop, and a healthy broker.
  - interval: 1m
    input_series:
      - { series: 'mq9_slow_request_seconds_count{instance="b1", cause="disk"}', values: "0+5x20" }
      - { series: 'mq9_slow_request_seconds_count{instance="b2", cause="loop"}', values: "0x5 9x15" }
      - { series: 'mq9_stalls_total{instance="b2", cause="loop"}', values: "0x5 1x15" }
      - { series: 'mq9_stalls_total{instance="b3", cause="gc"}', values: "2x20" }
    promql_expr_test:
      - expr: 'count by (alertname, instance, cause) (ALERTS{alertstate="firing"})'
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="Mq9SlowRequests", instance="b1", cause="disk"}', value: 1 }
          - { labels: '{alertname="Mq9Stalls", instance="b2", cause="loop"}', value: 1 }
  # Backups that have stopped, that have never worked, and that have left out one broker.
  - interval: 1m
    input_series:
      - { series: 'mq9_backup_age_seconds{job="stopped", instance="1"}', values: "110000+60x20" }
      - { series: 'mq9_backup_pending_seconds{job="never", instance="1"}', values: "110000+60x20" }
      - { series: 'mq9_backup_age_seconds{job="good", instance="1"}', values: "80000+60x20" }
      - { series: 'mq9_backup_age_seconds{job="good", instance="2"}', values: "170000+60x20" }
      - { series: 'mq9_backup_pending_seconds{job="good", instance="2"}', values: "110000+60x20" }
    promql_expr_test:
      - expr: 'count by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="Mq9BackupTooOld", job="stopped"}', value: 1 }
          - { labels: '{alertname="Mq9BackupTooOld", job="never"}', value: 1 }
  # One Prometheus scrapes two clusters, whose series differ only in their namespace.
  - interval: 1m
    input_series:
      - { series: 'up{namespace="sick", job="messages"}', values: "1x3 0x90" }
      - { series: 'up{namespace="healthy", job="messages"}', values: "1x93" }
      - { series: 'mq9_build_info{namespace="sick", job="messages"}', values: "1x3 _x90" }
      - { series: 'mq9_build_info{namespace="healthy", job="messages"}', values: "1x93" }
      - { series: 'mq9_meta_slots{namespace="sick"}', values: "256x93" }
      - { series: 'mq9_meta_slots{namespace="healthy"}', values: "256x93" }
      - { series: 'mq9_cluster_slots_served{namespace="sick"}', values: "200x93" }
      - { series: 'mq9_cluster_slots_served{namespace="healthy"}', values: "256x93" }
      - { series: 'mq9_meta_slots_not_writable{namespace="sick"}', values: "5x93" }
      - { series: 'mq9_meta_slots_not_writable{namespace="healthy"}', values: "0x93" }
      - { series: 'mq9_meta_jobs_stalled{namespace="sick"}', values: "1x93" }
      - { series: 'mq9_meta_jobs_stalled{namespace="healthy"}', values: "0x93" }
      - { series: 'mq9_cluster_slots_led{namespace="sick", pod="0"}', values: "60x93" }
      - { series: 'mq9_cluster_slots_led{namespace="healthy", pod="0"}', values: "128x93" }
      - { series: 'mq9_cluster_slots_led{namespace="sick", pod="1"}', values: "4x93" }
      - { series: 'mq9_cluster_slots_led{namespace="healthy", pod="1"}', values: "128x93" }
      - { series: 'mq9_peer_connected{namespace="sick", peer="eu"}', values: "0x93" }
      - { series: 'mq9_peer_connected{namespace="healthy", peer="eu"}', values: "1x93" }
      - { series: 'mq9_commit_sync_seconds_bucket{namespace="sick", le="0.25"}', values: "0x93" }
      - { series: 'mq9_commit_sync_seconds_bucket{namespace="healthy", le="0.25"}', values: "0+10000x93" }
      - { series: 'mq9_commit_sync_seconds_bucket{namespace="sick", le="0.5"}', values: "0+10x93" }
      - { series: 'mq9_commit_sync_seconds_bucket{namespace="healthy", le="0.5"}', values: "0+10000x93" }
      - { series: 'mq9_commit_sync_seconds_bucket{namespace="sick", le="+Inf"}', values: "0+10x93" }
      - { series: 'mq9_commit_sync_seconds_bucket{namespace="healthy", le="+Inf"}', values: "0+10000x93" }
      - { series: 'mq9_mailboxes_paused{namespace="sick"}', values: "1x93" }
      - { series: 'mq9_mailboxes_paused{namespace="healthy"}', values: "1x30 0x62" }
      - { series: 'mq9_schedules_skipping{namespace="sick"}', values: "1x93" }
      - { series: 'mq9_schedules_skipping{namespace="healthy"}', values: "0x60 1x10 0x22" }
      - { series: 'mq9_guard_late_verdicts_total{namespace="sick"}', values: "0+1x93" }
      - { series: 'mq9_guard_late_verdicts_total{namespace="healthy"}', values: "4x93" }
      # A job of another program has the same name.
      - { series: 'up{namespace="other", job="messages"}', values: "0x93" }
    promql_expr_test:
      - expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="Mq9Down", namespace="sick"}', value: 1 }
          - { labels: '{alertname="Mq9SlotsNotServed", namespace="sick"}', value: 1 }
          - { labels: '{alertname="Mq9SlotsUnavailable", namespace="sick"}', value: 1 }
          - { labels: '{alertname="Mq9MaintenanceStalled", namespace="sick"}', value: 1 }
          - { labels: '{alertname="Mq9LeadersUneven", namespace="sick"}', value: 1 }
          - { labels: '{alertname="Mq9PeerUnreachable", namespace="sick"}', value: 1 }
          - { labels: '{alertname="Mq9SlowCommits", namespace="sick"}', value: 1 }
          - { labels: '{alertname="Mq9DeliveryPaused", namespace="sick"}', value: 1 }
          - { labels: '{alertname="Mq9SchedulesKeepSkipping", namespace="sick"}', value: 1 }
          - { labels: '{alertname="Mq9GuardVerdictsLate", namespace="sick"}', value: 1 }
