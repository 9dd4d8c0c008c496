"""The replicated state: one table, its indexes, and the invariants between them."""
