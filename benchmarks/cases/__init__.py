"""The benchmarks. `benchmarks/__main__.py` lists them by name."""
