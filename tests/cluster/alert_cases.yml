# Cases for "promtool test rules", which test_prometheus.py runs beside the packaged rules.
rule_files: [swarmcache-alerts.yml]
tests:
  - name: a healthy cluster with brief faults raises no alert
    interval: 1m
    input_series:
      - { series: 'up{job="swarmcache-tracker"}', values: 1x10 0x2 1x50 }
      - { series: 'up{job="swarmcache-daemon"}', values: 1x20 0x2 1x40 }
      - { series: 'up{job="something-else"}', values: 0x60 }
      - { series: swarmcache_nodes, values: 100x10 0x2 95x50 }
      - { series: swarmcache_cluster_requests_total, values: 0+100x60 }
      - { series: 'swarmcache_cluster_fallbacks_total{reason="timeout"}', values: 0+4x60 }
      - { series: 'swarmcache_cluster_fallbacks_total{reason="no_space"}', values: 0x10 500x50 }
      - { series: 'swarmcache_fallbacks_total{reason="timeout"}', values: 0+4x60 }
      - { series: 'swarmcache_fallbacks_total{reason="no_space"}', values: 0x10 500x50 }
      - { series: swarmcache_file_server_waiting, values: 9x20 0 9x20 0x20 }
      - { series: swarmcache_file_server_leases_ran_out_total, values: 0x10 3x50 }
      - { series: swarmcache_file_server_hung_nodes, values: 0x10 16x2 0x50 }
      - { series: swarmcache_tracker_connected, values: 1x30 0x5 1x25 }
      - { series: swarmcache_corrupt_nodes, values: 0x60 }
      - { series: swarmcache_turned_away_nodes, values: 0x10 1x2 0x50 }
      - { series: swarmcache_disk_lost, values: 0x10 1x2 0x50 }
      - { series: swarmcache_lost_disk_nodes, values: 0x10 1x2 0x50 }
      - { series: swarmcache_full_disk_nodes, values: 0x10 1x10 0x40 }
      - { series: swarmcache_site_gap_nodes, values: 0x10 40x10 0x40 }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: each lasting fault raises its alert
    interval: 1m
    input_series:
      - { series: 'up{job="swarmcache-tracker"}', values: 1x40 }
      - { series: 'up{job="swarmcache-daemon"}', values: 0x40 }
      - { series: swarmcache_nodes, values: 100x10 80x30 }
      - { series: swarmcache_cluster_requests_total, values: 0+100x40 }
      - { series: 'swarmcache_cluster_fallbacks_total{reason="timeout"}', values: 0+3x40 }
      - { series: 'swarmcache_cluster_fallbacks_total{reason="no_space"}', values: 0+3x40 }
      - { series: 'swarmcache_fallbacks_total{reason="no_space"}', values: 0+3x40 }
      - { series: swarmcache_file_server_waiting, values: 1x40 }
      - { series: swarmcache_file_server_leases_ran_out_total, values: 0+1x40 }
      - { series: swarmcache_file_server_hung_nodes, values: 1x40 }
      - { series: swarmcache_tracker_connected, values: 0x40 }
      - { series: swarmcache_corrupt_nodes, values: 1x40 }
      - { series: swarmcache_turned_away_nodes, values: 1x40 }
      - { series: 'swarmcache_disk_lost{instance="node1:9380", directory="/ssd"}', values: 1x40 }
      - { series: swarmcache_lost_disk_nodes, values: 1x40 }
      - { series: swarmcache_full_disk_nodes, values: 1x40 }
      - { series: 'swarmcache_site_gap_nodes{path="path 1"}', values: 2x40 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="SwarmcacheCacheFull"}', value: 1 }
          - { labels: '{alertname="SwarmcacheCorruptChunks"}', value: 1 }
          - { labels: '{alertname="SwarmcacheDaemonDown"}', value: 1 }
          - { labels: '{alertname="SwarmcacheDiskLost"}', value: 1 }
          - { labels: '{alertname="SwarmcacheNodeDisksFull"}', value: 1 }
          - { labels: '{alertname="SwarmcacheNodeDisksLost"}', value: 1 }
          - { labels: '{alertname="SwarmcacheSiteGap"}', value: 1 }
          - { labels: '{alertname="SwarmcacheFallbacksHigh"}', value: 1 }
          - { labels: '{alertname="SwarmcacheLeasesExpiring"}', value: 1 }
          - { labels: '{alertname="SwarmcacheMountHangs"}', value: 1 }
          - { labels: '{alertname="SwarmcacheNodesLost"}', value: 1 }
          - { labels: '{alertname="SwarmcacheNodesRejected"}', value: 1 }
          - { labels: '{alertname="SwarmcacheSlotsExhausted"}', value: 1 }
          - { labels: '{alertname="SwarmcacheTrackerUnreachable"}', value: 1 }
    alert_rule_test:
      - alertname: SwarmcacheDiskLost
        eval_time: 40m
        exp_alerts:
          - exp_labels: { severity: warning, instance: "node1:9380", directory: /ssd }
            exp_annotations:
              summary: The cache directory /ssd at node1:9380 is not in use.
              description: Its disk has failed, is missing or hangs.

  - name: a tracker that is down raises one alert, and none per node
    interval: 1m
    input_series:
      - { series: 'up{job="swarmcache-tracker"}', values: 0x20 }
      - { series: 'swarmcache_tracker_connected{instance="node1:9380"}', values: 0x20 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="SwarmcacheTrackerDown"}', value: 1 }]
