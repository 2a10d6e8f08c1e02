# For `promtool test rules`. Each case has a healthy and a faulty cluster, and only the faulty one may fire.
rule_files: [../../tools/chart/files/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="healthy",instance="a"}', values: '1x60'}
      - {series: 'up{job="faulty",instance="a"}', values: '1 0x59'}
      - {series: 'haystack_build_info{job="healthy",instance="a"}', values: '1x60'}
      - {series: 'haystack_build_info{job="faulty",instance="a"}', values: '1 stale'}
      - {series: 'haystack_build_info{job="faulty",instance="b"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackNodeDown",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_build_info{job="healthy",instance="a"}', values: '1x9 stale'}
      - {series: 'haystack_build_info{job="healthy",instance="b"}', values: '_x10 1x50'}
      - {series: 'haystack_build_info{job="faulty",instance="a"}', values: '1x9 stale'}
      - {series: 'up{job="faulty",instance="a"}', values: '1x9 stale'}
      - {series: 'up{job="faulty",instance="b"}', values: '_x10 0x50'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackClusterGone",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_ready{job="healthy",instance="a"}', values: '1x60'}
      - {series: 'haystack_ready{job="faulty",instance="a"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackNotReady",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_group_live_replicas{job="healthy",instance="a",group="1"}', values: '3x60'}
      - {series: 'haystack_group_live_replicas{job="faulty",instance="a",group="1"}', values: '2x60'}
      - {series: 'haystack_group_role{job="healthy",instance="a",group="1",role="leader"}', values: '1x60'}
      - {series: 'haystack_group_role{job="faulty",instance="a",group="1",role="leader"}', values: '1x60'}
      - {series: 'haystack_group_live_replicas{job="healthy",instance="a",group="0"}', values: '2x60'}
      - {series: 'haystack_group_role{job="healthy",instance="a",group="0",role="leader"}', values: '1x60'}
      - {series: 'haystack_group_live_replicas{job="healthy",instance="a",group="2"}', values: '2x60'}
      - {series: 'haystack_group_role{job="healthy",instance="a",group="2",role="follower"}', values: '1x60'}
      - {series: 'haystack_cluster_replication_factor{job="healthy",instance="a"}', values: '3x60'}
      - {series: 'haystack_cluster_replication_factor{job="faulty",instance="a"}', values: '3x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackUnderReplicated",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_group_lag_entries{job="healthy",instance="a",group="1"}', values: '0 50000 0 50000 0x56'}
      - {series: 'haystack_group_lag_entries{job="faulty",instance="a",group="1"}', values: '20000x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackReplicaLagging",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_node_replicas_halted{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_node_replicas_halted{job="faulty",instance="a"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackReplicaHalted",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_node_replicas_diverged_total{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_node_replicas_diverged_total{job="faulty",instance="a"}', values: '0 1x59'}
      - {series: 'haystack_node_digest_disagreements_total{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_node_digest_disagreements_total{job="faulty",instance="a"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackReplicaDiverged",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_store_overdue_transactions{job="healthy",instance="a"}', values: '0 3 0x58'}
      - {series: 'haystack_store_overdue_transactions{job="faulty",instance="a"}', values: '2x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackTransactionsBlocked",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_memory_used_bytes{job="healthy",instance="a"}', values: '70x60'}
      - {series: 'haystack_memory_used_bytes{job="faulty",instance="a"}', values: '85x60'}
      - {series: 'haystack_memory_evictable_bytes{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_memory_evictable_bytes{job="faulty",instance="a"}', values: '0x60'}
      - {series: 'haystack_memory_limit_bytes{job="healthy",instance="a"}', values: '100x60'}
      - {series: 'haystack_memory_limit_bytes{job="faulty",instance="a"}', values: '100x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackMemoryHigh",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_memory_full{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_memory_full{job="faulty",instance="a"}', values: '1x60'}
      - {series: 'haystack_node_writes_refused_full_total{job="healthy",instance="a"}', values: '5x60'}
      - {series: 'haystack_node_writes_refused_full_total{job="faulty",instance="a"}', values: '0+5x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackMemoryFull",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_memory_measured_bytes{job="healthy",instance="a"}', values: '85x60'}
      - {series: 'haystack_memory_measured_bytes{job="faulty",instance="a"}', values: '92x60'}
      - {series: 'haystack_memory_ceiling_bytes{job="healthy",instance="a"}', values: '100x60'}
      - {series: 'haystack_memory_ceiling_bytes{job="faulty",instance="a"}', values: '100x60'}
      - {series: 'haystack_memory_near_ceiling{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_memory_near_ceiling{job="faulty",instance="b"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackMemoryNearCeiling",job="faulty"}', value: 2}]
  - interval: 1m
    input_series:
      - {series: 'haystack_storage_free_bytes{job="healthy",instance="a"}', values: '300x60'}
      - {series: 'haystack_storage_free_bytes{job="faulty",instance="a"}', values: '150x60'}
      - {series: 'haystack_storage_needed_bytes{job="healthy",instance="a"}', values: '100x60'}
      - {series: 'haystack_storage_needed_bytes{job="faulty",instance="a"}', values: '100x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackDiskFilling",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_storage_disk_low{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_storage_disk_low{job="faulty",instance="a"}', values: '0x60'}
      - {series: 'haystack_storage_disk_full{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_storage_disk_full{job="faulty",instance="a"}', values: '0x60'}
      - {series: 'haystack_storage_disk_stalled{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_storage_disk_stalled{job="faulty",instance="a"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackDiskUnusable",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_storage_sync_duration_seconds_bucket{job="healthy",instance="a",le="0.1"}', values: '0+100x60'}
      - {series: 'haystack_storage_sync_duration_seconds_bucket{job="faulty",instance="a",le="0.1"}', values: '0+50x60'}
      - {series: 'haystack_storage_sync_duration_seconds_bucket{job="healthy",instance="a",le="0.25"}', values: '0+100x60'}
      - {series: 'haystack_storage_sync_duration_seconds_bucket{job="faulty",instance="a",le="0.25"}', values: '0+100x60'}
      - {series: 'haystack_storage_sync_duration_seconds_bucket{job="healthy",instance="a",le="+Inf"}', values: '0+100x60'}
      - {series: 'haystack_storage_sync_duration_seconds_bucket{job="faulty",instance="a",le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackSlowSyncs",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_storage_quarantined{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_storage_quarantined{job="faulty",instance="a"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackFilesQuarantined",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_peer_up{job="faulty",instance="a",peer="n2",process="new"}', values: '1x60'}
      - {series: 'haystack_peer_up{job="healthy",instance="a",peer="n3",process="old"}', values: '0x60'}
      - {series: 'haystack_peer_up{job="faulty",instance="a",peer="n3",process="old"}', values: '0x60'}
      - {series: 'haystack_peer_up{job="healthy",instance="a",peer="n3",process="new"}', values: '1x60'}
      - {series: 'haystack_peer_up{job="faulty",instance="a",peer="n3",process="new"}', values: '0x60'}
      - {series: 'haystack_ready{job="healthy",instance="a"}', values: '1x60'}
      - {series: 'haystack_ready{job="faulty",instance="a"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackPeerUnreachable",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_peer_loss_ratio{job="healthy",instance="a",peer="n3"}', values: '0.01x60'}
      - {series: 'haystack_peer_loss_ratio{job="faulty",instance="a",peer="n3"}', values: '0.2x60'}
      - {series: 'haystack_peer_up{job="healthy",instance="a",peer="n3"}', values: '1x60'}
      - {series: 'haystack_peer_up{job="faulty",instance="a",peer="n3"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackPacketLoss",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_drops_total{job="healthy",instance="a",reason="duplicate"}', values: '0+10x60'}
      - {series: 'haystack_drops_total{job="healthy",instance="a",reason="unknown_key"}', values: '3x60'}
      - {series: 'haystack_drops_total{job="faulty",instance="a",reason="unknown_key"}', values: '0+10x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackWrongKey",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_attention{job="healthy",instance="a",concern="packet_loss"}', values: '0x60'}
      - {series: 'haystack_attention{job="healthy",instance="a",concern="recovering"}', values: '1x60'}
      - {series: 'haystack_attention{job="faulty",instance="a",concern="packet_loss"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackHostImpaired",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_attention{job="healthy",instance="a",concern="clock_ahead"}', values: '0x60'}
      - {series: 'haystack_attention{job="healthy",instance="a",concern="recovering"}', values: '1x60'}
      - {series: 'haystack_attention{job="faulty",instance="a",concern="clock_ahead"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackClockSkewed",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_attention{job="healthy",instance="a",concern="users"}', values: '0x60'}
      - {series: 'haystack_attention{job="healthy",instance="a",concern="recovering"}', values: '1x60'}
      - {series: 'haystack_attention{job="faulty",instance="a",concern="users"}', values: '1x60'}
      - {series: 'haystack_attention{job="faulty",instance="a",concern="connection_files"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackClientsWouldFail",job="faulty"}', value: 2}]
  - interval: 1m
    input_series:
      - {series: 'haystack_config_reload_failed{job="healthy",instance="a"}', values: '0x60'}
      - {series: 'haystack_config_reload_failed{job="faulty",instance="a"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackReloadFailed",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_resp_certificate_expiry_seconds{job="healthy",instance="a"}', values: '90000x60'}
      - {series: 'haystack_attention{job="healthy",instance="a",concern="certificate_expiring"}', values: '0x60'}
      - {series: 'haystack_resp_certificate_expiry_seconds{job="faulty",instance="a"}', values: '90000x60'}
      - {series: 'haystack_attention{job="faulty",instance="a",concern="certificate_expiring"}', values: '1x60'}
      # The alert lasts when this one expires, at 25 min.
      - {series: 'haystack_resp_certificate_expiry_seconds{job="faulty",instance="b"}', values: '1470x60'}
      - {series: 'haystack_attention{job="faulty",instance="b",concern="certificate_expiring"}', values: '1x24 0x35'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackCertificateExpiring",job="faulty"}', value: 2}]
  - interval: 1m
    input_series:
      - {series: 'haystack_backup_overdue_seconds{job="healthy",instance="a"}', values: '90000x60'}
      - {series: 'haystack_backup_overdue_seconds{job="healthy",instance="b"}', values: '60x60'}
      - {series: 'haystack_backup_overdue_seconds{job="unscheduled",instance="a"}', values: '0x60'}
      - {series: 'haystack_backup_overdue_seconds{job="faulty",instance="a"}', values: '60x60'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackBackupOverdue",job="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'haystack_resp_refused_total{job="healthy",instance="a",limit="value_size"}', values: '3x60'}
      - {series: 'haystack_resp_refused_total{job="healthy",instance="a",limit="subcommand"}', values: '0+5x60'}
      - {series: 'haystack_resp_refused_total{job="faulty",instance="a",limit="value_size"}', values: '0x24 1x35'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="HaystackRedisRequestsRefused",job="faulty"}', value: 1}]
