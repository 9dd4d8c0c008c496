"""The clocks that a leader stamps into log entries, and their protection against jumps."""
