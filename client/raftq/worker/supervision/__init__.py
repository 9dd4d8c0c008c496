"""The processes of `raftq worker`: the workers that run an App's tasks, and their supervisor.

The supervisor never imports the App. It starts the processes, restarts them and forwards signals.
"""
