"""A running peer: the engine that drives the protocol, the peer's API, shared folders and background tasks."""
