# Prometheus alert rules for Boomerang. docs/operations/monitoring.md explains how to load them.
#
# Each cluster needs its own scrape job, with "boomerang" in its name. A critical alert should page
# someone; a warning can wait for working hours. alerts_test.yml tests every rule.
groups:
  - name: boomerang-availability
    rules:
      - alert: BoomerangMetricsMissing
        expr: absent(up{job=~".*boomerang.*"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has no scrape job with "boomerang" in its name.
          runbook_url: docs/operations/runbooks.md#node-down
      # Also fires, for an hour, if service discovery drops all nodes.
      - alert: BoomerangClusterDown
        expr: >-
          group by (job) (max_over_time(up{job=~".*boomerang.*"}[1h]))
          unless on (job) up == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape any node of {{ $labels.job }}.
          runbook_url: docs/operations/runbooks.md#node-down
      - alert: BoomerangNodeDown
        expr: up{job=~".*boomerang.*"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          runbook_url: docs/operations/runbooks.md#node-down
      - alert: BoomerangPeerUnreachable
        expr: count by (job, peer) (boomerang_peer_up == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} does not respond to {{ $value }} of the other nodes.
          runbook_url: docs/operations/runbooks.md#node-down
      - alert: BoomerangNodeNotReady
        expr: boomerang_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is running, but is not ready.'
          runbook_url: docs/operations/runbooks.md#node-down
      - alert: BoomerangShardsLeaderless
        expr: max by (job) (boomerang_shards_leaderless) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A node finds no leader for {{ $value }} shards.
          runbook_url: docs/operations/runbooks.md#leaderless-shards
      - alert: BoomerangQuorumLost
        expr: max by (job) (boomerang_shards_quorum_lost) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} shards have lost the data of too many replicas to elect a leader.'
          runbook_url: docs/operations/runbooks.md#lost-quorum
      - alert: BoomerangDeliveryPaused
        expr: sum by (job) (boomerang_shards_paused) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} shards are paused, and deliver nothing.'
          runbook_url: docs/operations/runbooks.md#delivery-paused
      - alert: BoomerangRequestsFailing
        expr: >-
          sum by (job) (rate(boomerang_requests_total{code=~"overloaded|maybe_done|failed"}[5m]))
          / sum by (job) (rate(boomerang_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value | humanizePercentage }} of requests fail because of the server.'
          runbook_url: docs/operations/runbooks.md#failing-requests

  - name: boomerang-replication
    rules:
      - alert: BoomerangShardsUnderReplicated
        expr: max by (job) (boomerang_shards_under_replicated) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} shards have too few healthy replicas.'
          runbook_url: docs/operations/runbooks.md#lagging-or-missing-replicas
      - alert: BoomerangReplicationLagging
        expr: max by (job, peer) (boomerang_replication_lag_entries) > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} is {{ $value }} Raft log entries behind.
          runbook_url: docs/operations/runbooks.md#lagging-or-missing-replicas
      - alert: BoomerangLeadershipUnstable
        expr: sum by (job) (increase(boomerang_leader_leases_lost_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Shard leaders keep losing contact with their quorums.
          runbook_url: docs/operations/runbooks.md#leaderless-shards
      - alert: BoomerangEtcdUnreachable
        expr: count by (job) (boomerang_etcd_up == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'etcd does not respond to {{ $value }} of the nodes.'
          runbook_url: docs/operations/runbooks.md#etcd-unreachable
      - alert: BoomerangTooFewNodes
        expr: max by (job) (boomerang_nodes_missing) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The cluster needs {{ $value }} more nodes for its number of replicas.
          runbook_url: docs/operations/runbooks.md#lagging-or-missing-replicas
      - alert: BoomerangQuorumInZone
        expr: max by (job) (boomerang_zones_needed_for_quorum) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Losing one zone would cost shards their quorum.
          runbook_url: docs/operations/runbooks.md#lagging-or-missing-replicas
      - alert: BoomerangReplicasDiverged
        expr: max by (job) (boomerang_shards_diverged) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The replicas of {{ $value }} shards have different data.
          runbook_url: docs/operations/runbooks.md#diverged-replicas
      - alert: BoomerangShardStopped
        expr: sum by (job) (boomerang_replicas_stopped) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Because of a bug, {{ $value }} replicas cannot apply their Raft log.
          runbook_url: docs/operations/runbooks.md#stopped-shard
      # BoomerangEtcdUnreachable covers the nodes that cannot reach etcd.
      - alert: BoomerangNoController
        expr: count by (job) (boomerang_controller_missing == 1 and boomerang_etcd_up == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The cluster has no controller, according to {{ $value }} of the nodes.
          runbook_url: docs/operations/runbooks.md#no-controller
      - alert: BoomerangClockSkew
        expr: max by (job) (abs(boomerang_peer_clock_offset_seconds)) >= 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The nodes' clocks differ by {{ $value | humanizeDuration }}.
          runbook_url: docs/operations/runbooks.md#wrong-clocks
      - alert: BoomerangClockJumped
        expr: abs(boomerang_clock_offset_seconds) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is {{ $value | humanizeDuration }} off its system clock.'
          runbook_url: docs/operations/runbooks.md#wrong-clocks
      - alert: BoomerangCertificateExpiring
        expr: boomerang_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }}: the certificate for {{ $labels.use }} expires within 14 days.
          runbook_url: docs/operations/runbooks.md#expiring-certificate
      - alert: BoomerangCertificateExpiryImminent
        expr: boomerang_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.instance }}: the certificate for {{ $labels.use }} expires within 2 days.
          runbook_url: docs/operations/runbooks.md#expiring-certificate

  - name: boomerang-storage
    rules:
      # The metrics are durations, so this rule needs no `for`.
      - alert: BoomerangDiskHung
        expr: boomerang_disk_sync_age_seconds > 10 or boomerang_disk_write_age_seconds > 10
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has waited {{ $value | humanizeDuration }} for its disk.'
          runbook_url: docs/operations/runbooks.md#hung-or-slow-disk
      - alert: BoomerangNodeStalled
        expr: boomerang_stalled == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} is stalled by its disk or its dispatcher.'
          runbook_url: docs/operations/runbooks.md#hung-or-slow-disk
      - alert: BoomerangDiskSlow
        expr: histogram_quantile(0.99, rate(boomerang_disk_sync_duration_seconds_bucket[5m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The p99 fsync time of {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          runbook_url: docs/operations/runbooks.md#hung-or-slow-disk
      # A large, healthy node reports up to a minute plus the scrape interval.
      - alert: BoomerangStoreMetricsStale
        expr: boomerang_store_metrics_age_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot read its store, so its backlog metrics are stale.'
          runbook_url: docs/operations/runbooks.md#hung-or-slow-disk
      - alert: BoomerangCompactionBehind
        expr: boomerang_compaction_behind == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is behind on compaction and rejects new tasks.'
          runbook_url: docs/operations/runbooks.md#hung-or-slow-disk
      - alert: BoomerangDiskLow
        expr: boomerang_disk_low == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} is low on disk space and rejects new tasks.'
          runbook_url: docs/operations/runbooks.md#full-disk
      - alert: BoomerangDiskFilling
        expr: predict_linear(boomerang_disk_headroom_bytes[6h], 86400) < 0
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: At the current rate, the disk of {{ $labels.instance }} is full within a day.
          runbook_url: docs/operations/runbooks.md#full-disk
      - alert: BoomerangStoreCorrupt
        expr: boomerang_store_corrupt == 1
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has found corrupt data.'
          runbook_url: docs/operations/runbooks.md#corrupt-store
      - alert: BoomerangBackupFailing
        expr: max by (job) (boomerang_backup_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The scheduled backup has failed or is overdue.
          runbook_url: docs/operations/runbooks.md#failing-backups
      - alert: BoomerangBackupTooOld
        expr: >-
          time() - max by (job) (boomerang_backup_last_success_timestamp_seconds)
          > 2 * max by (job) (boomerang_backup_interval_seconds > 0)
        for: 60m
        labels: {severity: critical}
        annotations:
          summary: No backup has succeeded for more than twice --backup-interval.
          runbook_url: docs/operations/runbooks.md#failing-backups

  - name: boomerang-delivery
    rules:
      - alert: BoomerangTasksOverdue
        expr: max by (job) (boomerang_oldest_overdue_task_age_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The oldest overdue task was due {{ $value | humanizeDuration }} ago.
          runbook_url: docs/operations/runbooks.md#late-tasks
      - alert: BoomerangTasksLate
        expr: >-
          histogram_quantile(0.99,
          sum by (job, le) (rate(boomerang_lateness_seconds_bucket[5m]))) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The p99 lateness is {{ $value | humanizeDuration }}.
          runbook_url: docs/operations/runbooks.md#late-tasks
      - alert: BoomerangAttemptsFailing
        expr: >-
          sum by (job) (rate(boomerang_attempts_ended_total{outcome="failed"}[5m]))
          / sum by (job) (rate(boomerang_attempts_ended_total[5m])) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of delivery attempts fail.'
          runbook_url: docs/operations/runbooks.md#failing-deliveries
      - alert: BoomerangCallbacksRelayed
        expr: boomerang_destinations_relayed > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot connect to some receivers, and relays callbacks.'
          runbook_url: docs/operations/runbooks.md#failing-deliveries
      # The window bridges elections, during which no node reports a shard.
      - alert: BoomerangDeadLetters
        expr: max by (job) (max_over_time(boomerang_dead_letters[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Dead letters are waiting to be replayed or purged.
          runbook_url: docs/operations/runbooks.md#dead-letters
      - alert: BoomerangDeadLettersNearLimit
        expr: max by (job) (boomerang_dead_letters_limit_usage_ratio) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A namespace is at {{ $value | humanizePercentage }} of its dead-letter limit.
          runbook_url: docs/operations/runbooks.md#dead-letters
      # Copies are retried about hourly at the end of a long outage, so this clears slowly.
      - alert: BoomerangDeadLetterCopiesPending
        expr: max by (job) (max_over_time(boomerang_dead_letter_copies_pending[2m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Copies of dead letters are not reaching their destination.
          runbook_url: docs/operations/runbooks.md#dead-letters
      - alert: BoomerangQuotaNearLimit
        expr: max by (job, resource) (boomerang_quota_usage_ratio) >= 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A {{ $labels.resource }} quota is {{ $value | humanizePercentage }} used.
          runbook_url: docs/operations/runbooks.md#quota-nearly-used
      - alert: BoomerangBudgetExhausted
        expr: boomerang_budget_exhausted > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} lacks {{ $labels.resource }} for {{ $labels.namespace }}.
          runbook_url: docs/operations/runbooks.md#exhausted-budget
      - alert: BoomerangQueueBacklog
        expr: max by (job, namespace, queue) (boomerang_queue_oldest_ready_job_age_seconds) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A job has waited over 15 minutes in {{ $labels.namespace }}/{{ $labels.queue }}.
          runbook_url: docs/operations/runbooks.md#waiting-jobs
      - alert: BoomerangHandlerMissing
        expr: max by (job, namespace, queue) (boomerang_queue_missing_handlers) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No worker has the handler of jobs in {{ $labels.namespace }}/{{ $labels.queue }}.
          runbook_url: docs/operations/runbooks.md#waiting-jobs
      # An outage or a pause skips occurrences only once, so it does not last.
      - alert: BoomerangOccurrencesSkipped
        expr: sum by (job) (increase(boomerang_occurrences_missed_total[1h])) > 0
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: Recurring tasks have skipped or merged occurrences in each of the last three hours.
          runbook_url: docs/operations/runbooks.md#schedule-behind
      # Workers need not register, so the rule also checks that no job was claimed.
      - alert: BoomerangNoWorkers
        expr: >-
          max by (job) (boomerang_queue_oldest_ready_job_age_seconds) > 60
          and sum by (job) (boomerang_workers{state="active"}) == 0
          unless sum by (job) (rate(boomerang_jobs_claimed_total[5m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Jobs are waiting, and no worker is active.
          runbook_url: docs/operations/runbooks.md#waiting-jobs
