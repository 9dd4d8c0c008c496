"""The HTTP API: its listener, its handlers and its OpenAPI document."""
