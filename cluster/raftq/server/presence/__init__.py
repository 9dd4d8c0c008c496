"""Which workers are alive and which queues are in use, as the leader sees them."""
