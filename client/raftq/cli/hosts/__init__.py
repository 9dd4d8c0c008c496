"""The files, certificates and nodes of a host, for `raftq host` and `raftq certs`."""
