"""For blocking programs with a loop of their own, like other frameworks' workers."""
