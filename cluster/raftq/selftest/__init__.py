"""Tests of raftq itself: `raftq sim`, `raftq chaos` and `raftq bench`.

`simulation` runs whole clusters in virtual time, and `chaos` runs real processes. Both record what
clients and nodes observed, and `checks` compares those records with raftq's guarantees. Production
code never imports this package.
"""
