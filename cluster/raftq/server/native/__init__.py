"""The native protocol, MessagePack-RPC over TCP: listener, connections and subscriptions."""
