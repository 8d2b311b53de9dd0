"""The command ``python -m benchmarks.plot SVG RESULTS.json...``."""

import sys

from benchmarks.plots import compare

if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(compare.__doc__)
    try:
        compare.main(*sys.argv[1:])
    except (OSError, ValueError) as error:
        sys.exit(f"plot: {error}")
