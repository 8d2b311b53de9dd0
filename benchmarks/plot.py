"""The command ``python -m benchmarks.plot PNG RESULTS.json...``."""

import sys

from benchmarks.plots import compare

if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(compare.__doc__)
    compare.main(*sys.argv[1:])
