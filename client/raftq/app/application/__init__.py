"""The App: a program's tasks, schedules and topics."""
