"""What a command is given: options, the configuration file, ids, calls and JSON Lines."""
