"""The decisions of ``cp -r`` beside a running job: what each pass publishes, and what waits."""
