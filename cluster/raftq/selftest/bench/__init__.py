"""`raftq bench`: named cases, measured against local clusters of real processes with fsync.

Each case gets its own cluster, so that no case depends on what another left behind. This package
only measures; recorded figures are in docs/benchmarks.md.
"""
