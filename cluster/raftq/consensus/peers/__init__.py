"""Links between nodes: messages, connections and peer authentication."""
