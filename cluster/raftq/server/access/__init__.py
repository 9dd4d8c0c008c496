"""Who may call a node and for which queues, and the record of administrative changes."""
