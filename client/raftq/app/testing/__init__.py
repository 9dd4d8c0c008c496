"""`app.testing()`: an App on an in-memory cluster whose worker and clock the test controls.

The cluster itself, which is the real state machine behind the real client, lives in
`raftq.testing.memory`. This package only knows its interface and loads it when a test starts.
"""
