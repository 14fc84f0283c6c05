# Run with: promtool test rules alerts_test.yml
#
# In each test, the job "boomerang" has the problem and the job "boomerang-ok" does not. The first
# check is a minute before the alert fires. Series have one sample per minute.
rule_files: [alerts.yml]
tests:
  - name: BoomerangMetricsMissing
    interval: 1m
    input_series:
      # The job appears after 12 minutes.
      - series: up{job="boomerang", instance="a"}
        values: _x12 1x10
      - series: up{job="other", instance="a"}
        values: 1x70
    alert_rule_test:
      - {alertname: BoomerangMetricsMissing, eval_time: 9m, exp_alerts: []}
      - alertname: BoomerangMetricsMissing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Prometheus has no scrape job with "boomerang" in its name.
              runbook_url: docs/operations/runbooks.md#node-down
      - {alertname: BoomerangMetricsMissing, eval_time: 12m, exp_alerts: []}

  - name: BoomerangClusterDown
    interval: 1m
    input_series:
      - series: up{job="boomerang", instance="a"}
        values: 0x70
      - series: up{job="boomerang", instance="b"}
        values: 0x70
      - series: up{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: up{job="boomerang-ok", instance="b"}
        values: 1x70
      - series: up{job="other", instance="a"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangClusterDown, eval_time: 2m, exp_alerts: []}
      - alertname: BoomerangClusterDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang}
            exp_annotations:
              summary: Prometheus cannot scrape any node of boomerang.
              runbook_url: docs/operations/runbooks.md#node-down

  - name: BoomerangNodeDown
    interval: 1m
    input_series:
      - series: up{job="boomerang", instance="a"}
        values: 0x70
      - series: up{job="boomerang", instance="b"}
        values: 1x70
      - series: up{job="boomerang-ok", instance="a"}
        values: 1x70
      - series: up{job="boomerang-ok", instance="b"}
        values: 1x70
      - series: up{job="other", instance="a"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangNodeDown, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangNodeDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang, instance: a}
            exp_annotations:
              summary: Prometheus cannot scrape a.
              runbook_url: docs/operations/runbooks.md#node-down

  - name: BoomerangPeerUnreachable
    interval: 1m
    input_series:
      - series: boomerang_peer_up{job="boomerang", instance="a", peer="3"}
        values: 0x70
      - series: boomerang_peer_up{job="boomerang", instance="a", peer="2"}
        values: 1x70
      - series: boomerang_peer_up{job="boomerang-ok", instance="a", peer="3"}
        values: 1x70
      - series: boomerang_peer_up{job="boomerang-ok", instance="a", peer="2"}
        values: 1x70
    alert_rule_test:
      - {alertname: BoomerangPeerUnreachable, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangPeerUnreachable
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, peer: '3'}
            exp_annotations:
              summary: Node 3 does not respond to 1 of the other nodes.
              runbook_url: docs/operations/runbooks.md#node-down

  - name: BoomerangNodeNotReady
    interval: 1m
    input_series:
      - series: boomerang_ready{job="boomerang", instance="a"}
        values: 0x70
      - series: boomerang_ready{job="boomerang", instance="b"}
        values: 1x70
      - series: boomerang_ready{job="boomerang-ok", instance="a"}
        values: 1x70
      - series: boomerang_ready{job="boomerang-ok", instance="b"}
        values: 1x70
    alert_rule_test:
      - {alertname: BoomerangNodeNotReady, eval_time: 14m, exp_alerts: []}
      - alertname: BoomerangNodeNotReady
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, instance: a}
            exp_annotations:
              summary: 'a is running, but is not ready.'
              runbook_url: docs/operations/runbooks.md#node-down

  - name: BoomerangShardsLeaderless
    interval: 1m
    input_series:
      - series: boomerang_shards_leaderless{job="boomerang", instance="a"}
        values: 2x70
      - series: boomerang_shards_leaderless{job="boomerang", instance="b"}
        values: 0x70
      - series: boomerang_shards_leaderless{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_shards_leaderless{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangShardsLeaderless, eval_time: 0m, exp_alerts: []}
      - alertname: BoomerangShardsLeaderless
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang}
            exp_annotations:
              summary: A node finds no leader for 2 shards.
              runbook_url: docs/operations/runbooks.md#leaderless-shards

  - name: BoomerangQuorumLost
    interval: 1m
    input_series:
      - series: boomerang_shards_quorum_lost{job="boomerang", instance="a"}
        values: 2x70
      - series: boomerang_shards_quorum_lost{job="boomerang", instance="b"}
        values: 0x70
      - series: boomerang_shards_quorum_lost{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_shards_quorum_lost{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangQuorumLost, eval_time: 0m, exp_alerts: []}
      - alertname: BoomerangQuorumLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang}
            exp_annotations:
              summary: '2 shards have lost the data of too many replicas to elect a leader.'
              runbook_url: docs/operations/runbooks.md#lost-quorum

  - name: BoomerangDeliveryPaused
    interval: 1m
    input_series:
      - series: boomerang_shards_paused{job="boomerang", instance="a"}
        values: 2x70
      - series: boomerang_shards_paused{job="boomerang", instance="b"}
        values: 3x70
      - series: boomerang_shards_paused{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_shards_paused{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangDeliveryPaused, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangDeliveryPaused
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang}
            exp_annotations:
              summary: '5 shards are paused, and deliver nothing.'
              runbook_url: docs/operations/runbooks.md#delivery-paused

  - name: BoomerangRequestsFailing
    interval: 1m
    input_series:
      - series: boomerang_requests_total{job="boomerang", code="overloaded"}
        values: 0+6x30
      - series: boomerang_requests_total{job="boomerang", code="not_found"}
        values: 0+14x30
      - series: boomerang_requests_total{job="boomerang", code="ok"}
        values: 0+80x30
      - series: boomerang_requests_total{job="boomerang-ok", code="overloaded"}
        values: 0+4x30
      - series: boomerang_requests_total{job="boomerang-ok", code="not_found"}
        values: 0+16x30
      - series: boomerang_requests_total{job="boomerang-ok", code="ok"}
        values: 0+80x30
    alert_rule_test:
      - {alertname: BoomerangRequestsFailing, eval_time: 10m, exp_alerts: []}
      - alertname: BoomerangRequestsFailing
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang}
            exp_annotations:
              summary: '6% of requests fail because of the server.'
              runbook_url: docs/operations/runbooks.md#failing-requests

  - name: BoomerangShardsUnderReplicated
    interval: 1m
    input_series:
      - series: boomerang_shards_under_replicated{job="boomerang", instance="a"}
        values: 4x70
      - series: boomerang_shards_under_replicated{job="boomerang", instance="b"}
        values: 4x70
      - series: boomerang_shards_under_replicated{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_shards_under_replicated{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangShardsUnderReplicated, eval_time: 14m, exp_alerts: []}
      - alertname: BoomerangShardsUnderReplicated
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: '4 shards have too few healthy replicas.'
              runbook_url: docs/operations/runbooks.md#lagging-or-missing-replicas

  - name: BoomerangReplicationLagging
    interval: 1m
    input_series:
      - series: boomerang_replication_lag_entries{job="boomerang", instance="a", peer="2"}
        values: 20000x70
      - series: boomerang_replication_lag_entries{job="boomerang-ok", instance="a", peer="2"}
        values: 10000x70
    alert_rule_test:
      - {alertname: BoomerangReplicationLagging, eval_time: 9m, exp_alerts: []}
      - alertname: BoomerangReplicationLagging
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, peer: '2'}
            exp_annotations:
              summary: Node 2 is 20000 Raft log entries behind.
              runbook_url: docs/operations/runbooks.md#lagging-or-missing-replicas

  - name: BoomerangLeadershipUnstable
    interval: 1m
    input_series:
      - series: boomerang_leader_leases_lost_total{job="boomerang", instance="a"}
        values: 0+1x30
      - series: boomerang_leader_leases_lost_total{job="boomerang-ok", instance="a"}
        values: 0 9x30
    alert_rule_test:
      - {alertname: BoomerangLeadershipUnstable, eval_time: 15m, exp_alerts: []}
      - alertname: BoomerangLeadershipUnstable
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: Shard leaders keep losing contact with their quorums.
              runbook_url: docs/operations/runbooks.md#leaderless-shards

  - name: BoomerangEtcdUnreachable
    interval: 1m
    input_series:
      - series: boomerang_etcd_up{job="boomerang", instance="a"}
        values: 0x70
      - series: boomerang_etcd_up{job="boomerang", instance="b"}
        values: 1x70
      - series: boomerang_etcd_up{job="boomerang-ok", instance="a"}
        values: 1x70
      - series: boomerang_etcd_up{job="boomerang-ok", instance="b"}
        values: 1x70
    alert_rule_test:
      - {alertname: BoomerangEtcdUnreachable, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangEtcdUnreachable
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: 'etcd does not respond to 1 of the nodes.'
              runbook_url: docs/operations/runbooks.md#etcd-unreachable

  - name: BoomerangTooFewNodes
    interval: 1m
    input_series:
      - series: boomerang_nodes_missing{job="boomerang", instance="a"}
        values: 2x70
      - series: boomerang_nodes_missing{job="boomerang-ok", instance="a"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangTooFewNodes, eval_time: 14m, exp_alerts: []}
      - alertname: BoomerangTooFewNodes
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: The cluster needs 2 more nodes for its number of replicas.
              runbook_url: docs/operations/runbooks.md#lagging-or-missing-replicas

  - name: BoomerangQuorumInZone
    interval: 1m
    input_series:
      - series: boomerang_zones_needed_for_quorum{job="boomerang", instance="a"}
        values: 1x70
      - series: boomerang_zones_needed_for_quorum{job="boomerang-ok", instance="a"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangQuorumInZone, eval_time: 14m, exp_alerts: []}
      - alertname: BoomerangQuorumInZone
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: Losing one zone would cost shards their quorum.
              runbook_url: docs/operations/runbooks.md#lagging-or-missing-replicas

  - name: BoomerangReplicasDiverged
    interval: 1m
    input_series:
      - series: boomerang_shards_diverged{job="boomerang", instance="a"}
        values: 2x70
      - series: boomerang_shards_diverged{job="boomerang-ok", instance="a"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangReplicasDiverged, eval_time: 0m, exp_alerts: []}
      - alertname: BoomerangReplicasDiverged
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang}
            exp_annotations:
              summary: The replicas of 2 shards have different data.
              runbook_url: docs/operations/runbooks.md#diverged-replicas

  - name: BoomerangShardStopped
    interval: 1m
    input_series:
      - series: boomerang_replicas_stopped{job="boomerang", instance="a"}
        values: 1x70
      - series: boomerang_replicas_stopped{job="boomerang", instance="b"}
        values: 1x70
      - series: boomerang_replicas_stopped{job="boomerang-ok", instance="a"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangShardStopped, eval_time: 0m, exp_alerts: []}
      - alertname: BoomerangShardStopped
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang}
            exp_annotations:
              summary: Because of a bug, 2 replicas cannot apply their Raft log.
              runbook_url: docs/operations/runbooks.md#stopped-shard

  - name: BoomerangNoController
    interval: 1m
    input_series:
      - series: boomerang_controller_missing{job="boomerang", instance="a"}
        values: 1x70
      - series: boomerang_etcd_up{job="boomerang", instance="a"}
        values: 1x70
      - series: boomerang_controller_missing{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_etcd_up{job="boomerang-ok", instance="a"}
        values: 1x70
      - series: boomerang_controller_missing{job="boomerang-ok", instance="b"}
        values: 1x70
      - series: boomerang_etcd_up{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangNoController, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangNoController
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: The cluster has no controller, according to 1 of the nodes.
              runbook_url: docs/operations/runbooks.md#no-controller

  - name: BoomerangClockSkew
    interval: 1m
    input_series:
      - series: boomerang_peer_clock_offset_seconds{job="boomerang", instance="a", peer="2"}
        values: -0.6x70
      - series: boomerang_peer_clock_offset_seconds{job="boomerang-ok", instance="a", peer="2"}
        values: 0.4x70
    alert_rule_test:
      - {alertname: BoomerangClockSkew, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangClockSkew
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: The nodes' clocks differ by 600ms.
              runbook_url: docs/operations/runbooks.md#wrong-clocks

  - name: BoomerangClockJumped
    interval: 1m
    input_series:
      - series: boomerang_clock_offset_seconds{job="boomerang", instance="a"}
        values: -30x70
      - series: boomerang_clock_offset_seconds{job="boomerang-ok", instance="a"}
        values: 0.9x70
    alert_rule_test:
      - {alertname: BoomerangClockJumped, eval_time: 14m, exp_alerts: []}
      - alertname: BoomerangClockJumped
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, instance: a}
            exp_annotations:
              summary: 'a is 30s off its system clock.'
              runbook_url: docs/operations/runbooks.md#wrong-clocks

  - name: BoomerangCertificateExpiring
    interval: 1m
    input_series:
      - series: boomerang_certificate_expiry_timestamp_seconds{job="boomerang", instance="a", use="peers"}
        values: 1123200x70
      - series: boomerang_certificate_expiry_timestamp_seconds{job="boomerang-ok", instance="a", use="peers"}
        values: 1296000x70
    alert_rule_test:
      - {alertname: BoomerangCertificateExpiring, eval_time: 14m, exp_alerts: []}
      - alertname: BoomerangCertificateExpiring
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, instance: a, use: peers}
            exp_annotations:
              summary: 'a: the certificate for peers expires within 14 days.'
              runbook_url: docs/operations/runbooks.md#expiring-certificate

  - name: BoomerangCertificateExpiryImminent
    interval: 1m
    input_series:
      - series: boomerang_certificate_expiry_timestamp_seconds{job="boomerang", instance="a", use="clients"}
        values: 86400x70
      - series: boomerang_certificate_expiry_timestamp_seconds{job="boomerang-ok", instance="a", use="clients"}
        values: 259200x70
    alert_rule_test:
      - {alertname: BoomerangCertificateExpiryImminent, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangCertificateExpiryImminent
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang, instance: a, use: clients}
            exp_annotations:
              summary: 'a: the certificate for clients expires within 2 days.'
              runbook_url: docs/operations/runbooks.md#expiring-certificate

  - name: BoomerangDiskHung
    interval: 1m
    input_series:
      - series: boomerang_disk_sync_age_seconds{job="boomerang", instance="a"}
        values: 0 30
      - series: boomerang_disk_write_age_seconds{job="boomerang", instance="a"}
        values: 0x70
      - series: boomerang_disk_sync_age_seconds{job="boomerang-ok", instance="a"}
        values: 9x70
      - series: boomerang_disk_write_age_seconds{job="boomerang-ok", instance="a"}
        values: 9x70
      - series: boomerang_disk_sync_age_seconds{job="boomerang", instance="b"}
        values: 0x70
      - series: boomerang_disk_write_age_seconds{job="boomerang", instance="b"}
        values: 0 30
    alert_rule_test:
      - {alertname: BoomerangDiskHung, eval_time: 0m, exp_alerts: []}
      - alertname: BoomerangDiskHung
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang, instance: a}
            exp_annotations:
              summary: 'a has waited 30s for its disk.'
              runbook_url: docs/operations/runbooks.md#hung-or-slow-disk
          - exp_labels: {severity: critical, job: boomerang, instance: b}
            exp_annotations:
              summary: 'b has waited 30s for its disk.'
              runbook_url: docs/operations/runbooks.md#hung-or-slow-disk

  - name: BoomerangNodeStalled
    interval: 1m
    input_series:
      - series: boomerang_stalled{job="boomerang", instance="a"}
        values: 1x70
      - series: boomerang_stalled{job="boomerang", instance="b"}
        values: 0x70
      - series: boomerang_stalled{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_stalled{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangNodeStalled, eval_time: 1m, exp_alerts: []}
      - alertname: BoomerangNodeStalled
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang, instance: a}
            exp_annotations:
              summary: 'a is stalled by its disk or its dispatcher.'
              runbook_url: docs/operations/runbooks.md#hung-or-slow-disk

  - name: BoomerangDiskSlow
    interval: 1m
    input_series:
      - series: boomerang_disk_sync_duration_seconds_bucket{job="boomerang", instance="a", le="0.1"}
        values: 0+90x30
      - series: boomerang_disk_sync_duration_seconds_bucket{job="boomerang", instance="a", le="0.25"}
        values: 0+100x30
      - series: boomerang_disk_sync_duration_seconds_bucket{job="boomerang", instance="a", le="+Inf"}
        values: 0+100x30
      - series: boomerang_disk_sync_duration_seconds_bucket{job="boomerang-ok", instance="a", le="0.1"}
        values: 0+100x30
      - series: boomerang_disk_sync_duration_seconds_bucket{job="boomerang-ok", instance="a", le="0.25"}
        values: 0+100x30
      - series: boomerang_disk_sync_duration_seconds_bucket{job="boomerang-ok", instance="a", le="+Inf"}
        values: 0+100x30
    alert_rule_test:
      - {alertname: BoomerangDiskSlow, eval_time: 15m, exp_alerts: []}
      - alertname: BoomerangDiskSlow
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, instance: a}
            exp_annotations:
              summary: The p99 fsync time of a is 235ms.
              runbook_url: docs/operations/runbooks.md#hung-or-slow-disk

  - name: BoomerangStoreMetricsStale
    interval: 1m
    input_series:
      - series: boomerang_store_metrics_age_seconds{job="boomerang", instance="a"}
        values: 400x70
      - series: boomerang_store_metrics_age_seconds{job="boomerang-ok", instance="a"}
        values: 120x70
    alert_rule_test:
      - {alertname: BoomerangStoreMetricsStale, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangStoreMetricsStale
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, instance: a}
            exp_annotations:
              summary: 'a cannot read its store, so its backlog metrics are stale.'
              runbook_url: docs/operations/runbooks.md#hung-or-slow-disk

  - name: BoomerangCompactionBehind
    interval: 1m
    input_series:
      - series: boomerang_compaction_behind{job="boomerang", instance="a"}
        values: 1x70
      - series: boomerang_compaction_behind{job="boomerang", instance="b"}
        values: 0x70
      - series: boomerang_compaction_behind{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_compaction_behind{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangCompactionBehind, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangCompactionBehind
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, instance: a}
            exp_annotations:
              summary: 'a is behind on compaction and rejects new tasks.'
              runbook_url: docs/operations/runbooks.md#hung-or-slow-disk

  - name: BoomerangDiskLow
    interval: 1m
    input_series:
      - series: boomerang_disk_low{job="boomerang", instance="a"}
        values: 1x70
      - series: boomerang_disk_low{job="boomerang", instance="b"}
        values: 0x70
      - series: boomerang_disk_low{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_disk_low{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangDiskLow, eval_time: 0m, exp_alerts: []}
      - alertname: BoomerangDiskLow
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang, instance: a}
            exp_annotations:
              summary: 'a is low on disk space and rejects new tasks.'
              runbook_url: docs/operations/runbooks.md#full-disk

  - name: BoomerangDiskFilling
    interval: 1m
    input_series:
      - series: boomerang_disk_headroom_bytes{job="boomerang", instance="a"}
        values: 1000000-1000x70
      - series: boomerang_disk_headroom_bytes{job="boomerang-ok", instance="a"}
        values: 2000000-1000x70
    alert_rule_test:
      - {alertname: BoomerangDiskFilling, eval_time: 60m, exp_alerts: []}
      - alertname: BoomerangDiskFilling
        eval_time: 61m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, instance: a}
            exp_annotations:
              summary: At the current rate, the disk of a is full within a day.
              runbook_url: docs/operations/runbooks.md#full-disk

  - name: BoomerangStoreCorrupt
    interval: 1m
    input_series:
      - series: boomerang_store_corrupt{job="boomerang", instance="a"}
        values: 0 1
      - series: boomerang_store_corrupt{job="boomerang-ok", instance="a"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangStoreCorrupt, eval_time: 0m, exp_alerts: []}
      - alertname: BoomerangStoreCorrupt
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang, instance: a}
            exp_annotations:
              summary: 'a has found corrupt data.'
              runbook_url: docs/operations/runbooks.md#corrupt-store

  - name: BoomerangBackupFailing
    interval: 1m
    input_series:
      - series: boomerang_backup_failing{job="boomerang", instance="a"}
        values: 1x70
      - series: boomerang_backup_failing{job="boomerang", instance="b"}
        values: 0x70
      - series: boomerang_backup_failing{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_backup_failing{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangBackupFailing, eval_time: 14m, exp_alerts: []}
      - alertname: BoomerangBackupFailing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: The scheduled backup has failed or is overdue.
              runbook_url: docs/operations/runbooks.md#failing-backups

  - name: BoomerangBackupTooOld
    interval: 1m
    input_series:
      - series: boomerang_backup_last_success_timestamp_seconds{job="boomerang", instance="a"}
        values: 0x70
      - series: boomerang_backup_last_success_timestamp_seconds{job="boomerang", instance="b"}
        values: 0x70
      - series: boomerang_backup_interval_seconds{job="boomerang", instance="a"}
        values: 60x70
      - series: boomerang_backup_last_success_timestamp_seconds{job="boomerang-ok", instance="a"}
        values: 0+60x70
      - series: boomerang_backup_last_success_timestamp_seconds{job="boomerang-ok", instance="b"}
        values: 0x70
      - series: boomerang_backup_interval_seconds{job="boomerang-ok", instance="a"}
        values: 60x70
      # Backups are off.
      - series: boomerang_backup_last_success_timestamp_seconds{job="boomerang-off", instance="a"}
        values: 0x70
      - series: boomerang_backup_interval_seconds{job="boomerang-off", instance="a"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangBackupTooOld, eval_time: 62m, exp_alerts: []}
      - alertname: BoomerangBackupTooOld
        eval_time: 63m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang}
            exp_annotations:
              summary: No backup has succeeded for more than twice --backup-interval.
              runbook_url: docs/operations/runbooks.md#failing-backups

  - name: BoomerangTasksOverdue
    interval: 1m
    input_series:
      - series: boomerang_oldest_overdue_task_age_seconds{job="boomerang", instance="a"}
        values: 90x70
      - series: boomerang_oldest_overdue_task_age_seconds{job="boomerang", instance="b"}
        values: 60x70
      - series: boomerang_oldest_overdue_task_age_seconds{job="boomerang-ok", instance="a"}
        values: 60x70
      - series: boomerang_oldest_overdue_task_age_seconds{job="boomerang-ok", instance="b"}
        values: 60x70
    alert_rule_test:
      - {alertname: BoomerangTasksOverdue, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangTasksOverdue
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: The oldest overdue task was due 1m 30s ago.
              runbook_url: docs/operations/runbooks.md#late-tasks

  - name: BoomerangTasksLate
    interval: 1m
    input_series:
      - series: boomerang_lateness_seconds_bucket{job="boomerang", instance="a", le="1.0"}
        values: 0+90x30
      - series: boomerang_lateness_seconds_bucket{job="boomerang", instance="a", le="5.0"}
        values: 0+100x30
      - series: boomerang_lateness_seconds_bucket{job="boomerang", instance="a", le="+Inf"}
        values: 0+100x30
      - series: boomerang_lateness_seconds_bucket{job="boomerang-ok", instance="a", le="1.0"}
        values: 0+100x30
      - series: boomerang_lateness_seconds_bucket{job="boomerang-ok", instance="a", le="5.0"}
        values: 0+100x30
      - series: boomerang_lateness_seconds_bucket{job="boomerang-ok", instance="a", le="+Inf"}
        values: 0+100x30
    alert_rule_test:
      - {alertname: BoomerangTasksLate, eval_time: 15m, exp_alerts: []}
      - alertname: BoomerangTasksLate
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: The p99 lateness is 4.6s.
              runbook_url: docs/operations/runbooks.md#late-tasks

  - name: BoomerangAttemptsFailing
    interval: 1m
    input_series:
      - series: boomerang_attempts_ended_total{job="boomerang", outcome="failed"}
        values: 0+60x30
      - series: boomerang_attempts_ended_total{job="boomerang", outcome="acknowledged"}
        values: 0+40x30
      - series: boomerang_attempts_ended_total{job="boomerang-ok", outcome="failed"}
        values: 0+40x30
      - series: boomerang_attempts_ended_total{job="boomerang-ok", outcome="acknowledged"}
        values: 0+60x30
    alert_rule_test:
      - {alertname: BoomerangAttemptsFailing, eval_time: 15m, exp_alerts: []}
      - alertname: BoomerangAttemptsFailing
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: '60% of delivery attempts fail.'
              runbook_url: docs/operations/runbooks.md#failing-deliveries

  - name: BoomerangCallbacksRelayed
    interval: 1m
    input_series:
      - series: boomerang_destinations_relayed{job="boomerang", instance="a"}
        values: 1x70
      - series: boomerang_destinations_relayed{job="boomerang", instance="b"}
        values: 0x70
      - series: boomerang_destinations_relayed{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_destinations_relayed{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangCallbacksRelayed, eval_time: 9m, exp_alerts: []}
      - alertname: BoomerangCallbacksRelayed
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, instance: a}
            exp_annotations:
              summary: 'a cannot connect to some receivers, and relays callbacks.'
              runbook_url: docs/operations/runbooks.md#failing-deliveries

  - name: BoomerangDeadLetters
    interval: 1m
    input_series:
      - series: boomerang_dead_letters{job="boomerang", instance="a"}
        values: 1 1 0 1x30
      - series: boomerang_dead_letters{job="boomerang", instance="b"}
        values: 0x70
      - series: boomerang_dead_letters{job="boomerang-ok", instance="a"}
        values: 0x70
      - series: boomerang_dead_letters{job="boomerang-ok", instance="b"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangDeadLetters, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangDeadLetters
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: Dead letters are waiting to be replayed or purged.
              runbook_url: docs/operations/runbooks.md#dead-letters

  - name: BoomerangDeadLettersNearLimit
    interval: 1m
    input_series:
      - series: boomerang_dead_letters_limit_usage_ratio{job="boomerang", instance="a"}
        values: 0.8x70
      - series: boomerang_dead_letters_limit_usage_ratio{job="boomerang-ok", instance="a"}
        values: 0.79x70
    alert_rule_test:
      - {alertname: BoomerangDeadLettersNearLimit, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangDeadLettersNearLimit
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: A namespace is at 80% of its dead-letter limit.
              runbook_url: docs/operations/runbooks.md#dead-letters

  - name: BoomerangDeadLetterCopiesPending
    interval: 1m
    input_series:
      - series: boomerang_dead_letter_copies_pending{job="boomerang", instance="a"}
        values: 1x70
      - series: boomerang_dead_letter_copies_pending{job="boomerang-ok", instance="a"}
        values: 1x5 0x64
    alert_rule_test:
      - {alertname: BoomerangDeadLetterCopiesPending, eval_time: 14m, exp_alerts: []}
      - alertname: BoomerangDeadLetterCopiesPending
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: Copies of dead letters are not reaching their destination.
              runbook_url: docs/operations/runbooks.md#dead-letters

  - name: BoomerangQuotaNearLimit
    interval: 1m
    input_series:
      - series: boomerang_quota_usage_ratio{job="boomerang", instance="a", resource="tasks"}
        values: 0.9x70
      - series: boomerang_quota_usage_ratio{job="boomerang-ok", instance="a", resource="tasks"}
        values: 0.89x70
    alert_rule_test:
      - {alertname: BoomerangQuotaNearLimit, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangQuotaNearLimit
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, resource: tasks}
            exp_annotations:
              summary: A tasks quota is 90% used.
              runbook_url: docs/operations/runbooks.md#quota-nearly-used

  - name: BoomerangBudgetExhausted
    interval: 1m
    input_series:
      - series: boomerang_budget_exhausted{job="boomerang", instance="a", resource="attempts", namespace="shop"}
        values: 1x70
      # A short burst.
      - series: boomerang_budget_exhausted{job="boomerang-ok", instance="a", resource="attempts", namespace="shop"}
        values: 1 1 0x70
    alert_rule_test:
      - {alertname: BoomerangBudgetExhausted, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangBudgetExhausted
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, instance: a, resource: attempts, namespace: shop}
            exp_annotations:
              summary: a lacks attempts for shop.
              runbook_url: docs/operations/runbooks.md#exhausted-budget

  - name: BoomerangQueueBacklog
    interval: 1m
    input_series:
      - series: boomerang_queue_oldest_ready_job_age_seconds{job="boomerang", namespace="shop", queue="mail"}
        values: 901x70
      - series: boomerang_queue_oldest_ready_job_age_seconds{job="boomerang-ok", namespace="shop", queue="mail"}
        values: 900x70
    alert_rule_test:
      - {alertname: BoomerangQueueBacklog, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangQueueBacklog
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, namespace: shop, queue: mail}
            exp_annotations:
              summary: A job has waited over 15 minutes in shop/mail.
              runbook_url: docs/operations/runbooks.md#waiting-jobs

  - name: BoomerangHandlerMissing
    interval: 1m
    input_series:
      - series: boomerang_queue_missing_handlers{job="boomerang", namespace="shop", queue="mail"}
        values: 1x70
      - series: boomerang_queue_missing_handlers{job="boomerang-ok", namespace="shop", queue="mail"}
        values: 0x70
    alert_rule_test:
      - {alertname: BoomerangHandlerMissing, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangHandlerMissing
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang, namespace: shop, queue: mail}
            exp_annotations:
              summary: No worker has the handler of jobs in shop/mail.
              runbook_url: docs/operations/runbooks.md#waiting-jobs

  - name: BoomerangOccurrencesSkipped
    interval: 1m
    input_series:
      - series: boomerang_occurrences_missed_total{job="boomerang"}
        values: 0+1x200
      - series: boomerang_occurrences_missed_total{job="boomerang-ok"}
        values: 0 50x200
    alert_rule_test:
      - {alertname: BoomerangOccurrencesSkipped, eval_time: 2h, exp_alerts: []}
      - alertname: BoomerangOccurrencesSkipped
        eval_time: 190m
        exp_alerts:
          - exp_labels: {severity: warning, job: boomerang}
            exp_annotations:
              summary: Recurring tasks have skipped or merged occurrences in each of the last three hours.
              runbook_url: docs/operations/runbooks.md#schedule-behind

  - name: BoomerangNoWorkers
    interval: 1m
    input_series:
      - series: boomerang_queue_oldest_ready_job_age_seconds{job="boomerang", namespace="shop", queue="mail"}
        values: 90x70
      - series: boomerang_workers{job="boomerang", instance="a", state="active"}
        values: 0x70
      - series: boomerang_workers{job="boomerang", instance="b", state="active"}
        values: 0x70
      - series: boomerang_workers{job="boomerang", instance="a", state="dead"}
        values: 2x70
      - series: boomerang_jobs_claimed_total{job="boomerang", instance="a"}
        values: 7x70
      - series: boomerang_queue_oldest_ready_job_age_seconds{job="boomerang-ok", namespace="shop", queue="mail"}
        values: 90x70
      - series: boomerang_workers{job="boomerang-ok", instance="a", state="active"}
        values: 2x70
      - series: boomerang_workers{job="boomerang-ok", instance="b", state="active"}
        values: 0x70
      - series: boomerang_workers{job="boomerang-ok", instance="a", state="dead"}
        values: 0x70
      - series: boomerang_jobs_claimed_total{job="boomerang-ok", instance="a"}
        values: 7x70
      # No job is waiting.
      - series: boomerang_queue_oldest_ready_job_age_seconds{job="boomerang-idle", namespace="shop", queue="mail"}
        values: 0x70
      - series: boomerang_workers{job="boomerang-idle", state="active"}
        values: 0x70
      # A worker claims jobs without registering.
      - series: boomerang_queue_oldest_ready_job_age_seconds{job="boomerang-curl", namespace="shop", queue="mail"}
        values: 90x70
      - series: boomerang_workers{job="boomerang-curl", state="active"}
        values: 0x70
      - series: boomerang_jobs_claimed_total{job="boomerang-curl"}
        values: 0 1+1x10
    alert_rule_test:
      - {alertname: BoomerangNoWorkers, eval_time: 4m, exp_alerts: []}
      - alertname: BoomerangNoWorkers
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: boomerang}
            exp_annotations:
              summary: Jobs are waiting, and no worker is active.
              runbook_url: docs/operations/runbooks.md#waiting-jobs

  - name: service discovery drops all nodes
    interval: 1m
    input_series:
      - series: up{job="boomerang", instance="a"}
        values: 1 1 stale
    promql_expr_test:
      - expr: count(ALERTS{alertname="BoomerangClusterDown", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{}', value: 1}]

  # Each node in turn is down for three minutes, and takes another minute to become ready.
  - name: a rolling restart fires no alert
    interval: 1m
    input_series:
      - series: up{job="boomerang", instance="a"}
        values: 1 0 0 0 1 1 1 1 1 1 1 1 1 1 1
      - series: boomerang_ready{job="boomerang", instance="a"}
        values: 1 stale _ _ 0 1 1 1 1 1 1 1 1 1 1
      - series: boomerang_peer_up{job="boomerang", peer="1"}
        values: 1 0 0 0 1 1 1 1 1 1 1 1 1 1 1
      - series: boomerang_replication_lag_entries{job="boomerang", peer="1"}
        values: 0 50000 50000 50000 50000 0 0 0 0 0 0 0 0 0 0
      - series: up{job="boomerang", instance="b"}
        values: 1 1 1 1 1 0 0 0 1 1 1 1 1 1 1
      - series: boomerang_ready{job="boomerang", instance="b"}
        values: 1 1 1 1 1 stale _ _ 0 1 1 1 1 1 1
      - series: boomerang_peer_up{job="boomerang", peer="2"}
        values: 1 1 1 1 1 0 0 0 1 1 1 1 1 1 1
      - series: boomerang_replication_lag_entries{job="boomerang", peer="2"}
        values: 0 0 0 0 0 50000 50000 50000 50000 0 0 0 0 0 0
      - series: up{job="boomerang", instance="c"}
        values: 1 1 1 1 1 1 1 1 1 0 0 0 1 1 1
      - series: boomerang_ready{job="boomerang", instance="c"}
        values: 1 1 1 1 1 1 1 1 1 stale _ _ 0 1 1
      - series: boomerang_peer_up{job="boomerang", peer="3"}
        values: 1 1 1 1 1 1 1 1 1 0 0 0 1 1 1
      - series: boomerang_replication_lag_entries{job="boomerang", peer="3"}
        values: 0 0 0 0 0 0 0 0 0 50000 50000 50000 50000 0 0
      - series: boomerang_shards_under_replicated{job="boomerang"}
        values: 0 17x11 0 0
      - series: boomerang_shards_leaderless{job="boomerang"}
        values: 0 5 0 0 0 5 0 0 0 5 0 0 0 0 0
      - series: boomerang_requests_total{job="boomerang", code="ok"}
        values: 0+100x14
      - series: boomerang_requests_total{job="boomerang", code="maybe_done"}
        values: 0 10x3 20x3 30x5
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[15m])
        eval_time: 14m
        exp_samples: []
