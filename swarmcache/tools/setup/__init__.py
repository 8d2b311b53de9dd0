"""``swarmcache setup``: writes the settings, the secret and the systemd units of one machine."""
