"""Taking and handing over leadership, and getting commands to the leader and into its log."""
