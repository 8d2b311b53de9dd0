# Prometheus alert rules for swarmcache. The job names are those that
# "swarmcache monitoring prometheus" prints.
groups:
  - name: swarmcache-tracker
    rules:
      - alert: SwarmcacheTrackerDown
        expr: up{job="swarmcache-tracker"} == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The tracker at {{ $labels.instance }} does not respond.
          description: Restart it. With gossip enabled, a daemon acts as the tracker meanwhile.

      # Jobs on a node without a daemon get original paths, and nothing can count those.
      - alert: SwarmcacheNodesLost
        expr: swarmcache_nodes < 0.9 * max_over_time(swarmcache_nodes[2h])
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Only {{ $value }} nodes are connected, over 10 % fewer than within the last 2 hours.
          description: Run "swarmcache status" to see which daemons are missing.

      - alert: SwarmcacheFallbacksHigh
        expr: >-
          sum without (reason) (rate(swarmcache_cluster_fallbacks_total[10m]))
          > 0.05 * rate(swarmcache_cluster_requests_total[10m])
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Over 5 % of the requests get the original path and bypass the slot limit.
          description: See swarmcache_cluster_fallbacks_total for the reasons.

      - alert: SwarmcacheSlotsExhausted
        expr: swarmcache_file_server_waiting > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Transfers with {{ $labels.file_server }} have been queueing for 30 minutes.
          description: Raise slots_max if the file server can take more load.

      - alert: SwarmcacheLeasesExpiring
        expr: increase(swarmcache_file_server_leases_ran_out_total[10m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Leases on {{ $labels.file_server }} keep expiring.
          description: Nodes die while they transfer with it, or their transfers keep hanging.

      - alert: SwarmcacheMountHangs
        expr: swarmcache_file_server_hung_nodes > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The mount of {{ $labels.file_server }} hangs on {{ $value }} nodes.
          description: Run "swarmcache doctor" for their names. If many hang, the server is down.

      - alert: SwarmcacheCorruptChunks
        expr: swarmcache_corrupt_nodes > 0
        labels: { severity: warning }
        annotations:
          summary: Some nodes have sent corrupt chunks.
          description: Run "swarmcache doctor" for their names, and check their disks and memory.

      - alert: SwarmcacheNodesRejected
        expr: swarmcache_turned_away_nodes > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The tracker rejects some nodes.
          description: Run "swarmcache doctor" for their names and the cause.

      - alert: SwarmcacheSiteGap
        expr: swarmcache_site_gap_nodes > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} nodes cannot keep {{ $labels.path }} of the site list."
          description: Run "swarmcache status" for their names and reasons.

      - alert: SwarmcacheNodeDisksLost
        expr: swarmcache_lost_disk_nodes > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A cache disk is out of use on {{ $value }} nodes.
          description: Run "swarmcache doctor" for their names.

      - alert: SwarmcacheNodeDisksFull
        expr: swarmcache_full_disk_nodes > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The cache can make no room on {{ $value }} nodes.
          description: Run "swarmcache doctor" for their names.

  - name: swarmcache-daemon
    rules:
      # Jobs on such a node get original paths, and nothing can count those.
      - alert: SwarmcacheDaemonDown
        expr: up{job="swarmcache-daemon"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The daemon at {{ $labels.instance }} does not respond.
          description: Jobs on that node read from the file servers without a limit.

      # A tracker that is down has its own alert, rather than one per node.
      - alert: SwarmcacheTrackerUnreachable
        expr: swarmcache_tracker_connected == 0 unless on () up{job="swarmcache-tracker"} == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The daemon at {{ $labels.instance }} cannot reach the tracker.
          description: Run "swarmcache doctor" on that node.

      - alert: SwarmcacheCacheFull
        expr: increase(swarmcache_fallbacks_total{reason="no_space"}[10m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Jobs at {{ $labels.instance }} keep getting original paths for lack of space.
          description: Run "swarmcache doctor" on that node.

      - alert: SwarmcacheDiskLost
        expr: swarmcache_disk_lost == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The cache directory {{ $labels.directory }} at {{ $labels.instance }} is not in use.
          description: Its disk has failed, is missing or hangs.
