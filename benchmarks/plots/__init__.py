"""The charts of the manual, drawn from the JSON output of benchmarks."""
