"""The node's side of the history: recording entries, answering reads, and filling gaps."""
