"""The inputs other than plain paths: archives, buckets, bundles, environments and the Hub."""
