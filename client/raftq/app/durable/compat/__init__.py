"""Code that exists only for the nodes and the records of older releases of raftq.

The main path keeps only the checks of whether nodes have a feature, and the defaults for fields
that old records lack. Changes of the application's own code are in `code_changes`.
"""
