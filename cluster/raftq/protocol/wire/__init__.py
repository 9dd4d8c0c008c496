"""The encodings of messages and log entries: MessagePack, JSON and the payload of a call."""
