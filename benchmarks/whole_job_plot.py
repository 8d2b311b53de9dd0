"""The command ``python -m benchmarks.whole_job_plot PNG RESULTS.json...``."""

import sys

from benchmarks.plots import whole_job

if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(whole_job.__doc__)
    whole_job.main(*sys.argv[1:])
