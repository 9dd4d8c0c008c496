"""What earlier runs have recorded: the stored format, its loading, and a replay's progress."""
