"""The process that notes, for the closing report, which files the job opens on one node."""
