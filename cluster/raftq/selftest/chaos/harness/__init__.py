"""The nodes of a chaos run, their environment and their clients."""
