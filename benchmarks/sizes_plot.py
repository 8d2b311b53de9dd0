"""The command ``python -m benchmarks.sizes_plot PNG RESULTS.json...``."""

import sys

from benchmarks.plots import sizes

if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(sizes.__doc__)
    sizes.main(*sys.argv[1:])
