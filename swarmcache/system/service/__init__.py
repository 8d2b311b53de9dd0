"""Infrastructure of the tracker and the daemon: state machine driver, threads, logs, signals."""
