"""The command ``python -m benchmarks.tracker_scale``, which takes that benchmark's own options."""

from benchmarks.cases.tracker_scale import main

if __name__ == "__main__":
    main()
