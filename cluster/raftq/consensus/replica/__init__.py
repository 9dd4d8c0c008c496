"""Assembles the other packages into one member of a Raft group, and drives them."""
