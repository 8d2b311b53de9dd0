rule_files: [swarmcache-alerts.yml]
scrape_configs:
  - job_name: swarmcache-tracker
    static_configs: [{ targets: ["head:9381"] }]
  - job_name: swarmcache-daemon
    static_configs: [{ targets: ["node1:9380", "node2:9380"] }]
    # The tracker exports the same bytes under this name, so a sum would count them twice.
    metric_relabel_configs:
      - source_labels: [__name__]
        regex: swarmcache_file_server_read_bytes_total
        target_label: __name__
        replacement: swarmcache_node_read_bytes_total
