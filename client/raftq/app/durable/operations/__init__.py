"""Steps, spawns and waits. Start at `runner.py`, through which all of them pass."""
