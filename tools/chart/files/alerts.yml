# Prometheus alert rules. They assume one scrape job per cluster.
#
# If a target has a label with the name of one of ours, such as `role` or `group`, Prometheus renames ours to
# `exported_NAME`. A rule that uses such a label therefore prefers `exported_NAME` where that exists.
groups:
  - name: stormy-haystack
    rules:
      - alert: HaystackNodeDown
        expr: up == 0 and on (job, instance) max_over_time(haystack_build_info[1d])
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystacknodedown
      - alert: HaystackClusterGone
        # With service discovery, targets vanish or change their addresses, so this must not depend on `instance`.
        expr: count by (job) (max_over_time(haystack_build_info[1d])) unless count by (job) (haystack_build_info)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} can be scraped"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackclustergone
      - alert: HaystackNotReady
        expr: haystack_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystacknotready
      - alert: HaystackUnderReplicated
        expr: |
          count by (job) (
            (
              (haystack_group_live_replicas{group!="0",exported_group=""} or haystack_group_live_replicas{exported_group!~"0|"})
              and on (job, instance, group, exported_group)
              (haystack_group_role{role="leader",exported_role=""} or haystack_group_role{exported_role="leader"})
            )
            < on (job, instance) group_left max by (job, instance) (haystack_cluster_replication_factor)
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.job }} lack replicas"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackunderreplicated
      - alert: HaystackReplicaLagging
        expr: |
          max by (job, instance) (min_over_time(haystack_group_lag_entries[5m])) > 10000
          or max by (job, instance) (haystack_attention{concern="lag"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A replica on {{ $labels.instance }} stays far behind"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackreplicalagging
      - alert: HaystackReplicaHalted
        expr: haystack_node_replicas_halted > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} needs a newer release"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackreplicahalted
      - alert: HaystackReplicaDiverged
        expr: increase(haystack_node_replicas_diverged_total[1h]) > 0 or increase(haystack_node_digest_disagreements_total[1h]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Replicas differed on {{ $labels.instance }}"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackreplicadiverged
      - alert: HaystackTransactionsBlocked
        expr: haystack_store_overdue_transactions > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Keys on {{ $labels.instance }} stay locked"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystacktransactionsblocked
      - alert: HaystackMemoryHigh
        expr: >-
          (haystack_memory_used_bytes - haystack_memory_evictable_bytes)
          / haystack_memory_limit_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackmemoryhigh
      - alert: HaystackMemoryFull
        expr: haystack_memory_full == 1 or rate(haystack_node_writes_refused_full_total[5m]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes for lack of memory"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackmemoryfull
      - alert: HaystackMemoryNearCeiling
        expr: haystack_memory_measured_bytes / haystack_memory_ceiling_bytes > 0.9 or haystack_memory_near_ceiling == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The resident memory of {{ $labels.instance }} is near its ceiling"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackmemorynearceiling
      - alert: HaystackDiskFilling
        expr: haystack_storage_free_bytes < 2 * haystack_storage_needed_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will soon be too full"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackdiskfilling
      - alert: HaystackDiskUnusable
        expr: haystack_storage_disk_low + haystack_storage_disk_full + haystack_storage_disk_stalled > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is low, full or stalled"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackdiskunusable
      - alert: HaystackSlowSyncs
        expr: histogram_quantile(0.99, rate(haystack_storage_sync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs on {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackslowsyncs
      - alert: HaystackFilesQuarantined
        expr: haystack_storage_quarantined > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has files in quarantine"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackfilesquarantined
      - alert: HaystackPeerUnreachable
        expr: |
          max by (job, instance, peer) (label_replace(haystack_peer_up, "peer", "$1", "exported_peer", "(.+)")) == 0
          and on (job, instance) haystack_ready == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not reach {{ $labels.peer }}"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackpeerunreachable
      - alert: HaystackPacketLoss
        expr: label_replace(haystack_peer_loss_ratio > 0.05 and haystack_peer_up == 1, "peer", "$1", "exported_peer", "(.+)")
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} loses {{ $value | humanizePercentage }} of the packets from {{ $labels.peer }}"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackpacketloss
      - alert: HaystackWrongKey
        expr: |
          sum by (job, instance) (
            rate(haystack_drops_total{reason=~"not_authentic|unknown_key",exported_reason=""}[5m])
            or rate(haystack_drops_total{exported_reason=~"not_authentic|unknown_key"}[5m])
          ) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops packets that fail authentication"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackwrongkey
      - alert: HaystackHostImpaired
        expr: haystack_attention{concern=~"packet_loss|delay|cut|mtu|pauses|processor|unstable"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is impaired: {{ $labels.concern }}"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackhostimpaired
      - alert: HaystackClockSkewed
        expr: haystack_attention{concern=~"clock_ahead|clock_behind"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the others"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackclockskewed
      - alert: HaystackClientsWouldFail
        expr: haystack_attention{concern=~"keys|value_limit|redis_port|not_serving|connections|connection_(limit|files|memory)|users|tls|sentinel|certificate_(invalid|issuer|name|address)"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Clients can fail on {{ $labels.instance }}: {{ $labels.concern }}"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackclientswouldfail
      - alert: HaystackReloadFailed
        expr: haystack_config_reload_failed == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not reload its configuration"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackreloadfailed
      - alert: HaystackCertificateExpiring
        expr: |
          max without (concern) (haystack_attention{concern="certificate_expiring"}) == 1
          or haystack_resp_certificate_expiry_seconds < time()
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The Redis certificate of {{ $labels.instance }} expires soon, or has expired"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackcertificateexpiring
      - alert: HaystackBackupOverdue
        expr: (max by (job) (haystack_backup_overdue_seconds) > 0) < time()
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "The scheduled backup of {{ $labels.job }} has failed, is overdue or is lost"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackbackupoverdue
      - alert: HaystackRedisRequestsRefused
        expr: increase(haystack_resp_refused_total{limit!="subcommand"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses Redis requests at the limit {{ $labels.limit }}"
          runbook: /usr/share/doc/stormy-haystack/operations/runbook.md#haystackredisrequestsrefused
