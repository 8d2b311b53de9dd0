"""What the benchmarks share: clusters, datasets, reports, and the rivals of swarmcache."""
