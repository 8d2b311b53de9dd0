"""``swarmcache monitoring``, and the files for Prometheus and Grafana that it prints."""
