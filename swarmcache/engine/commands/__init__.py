"""The command line. ``app`` maps each command to the module that implements it."""
