"""The decisions of ``run``: when a job starts, which paths it gets, and when its swarm ends."""
