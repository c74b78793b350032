"""A running peer: the engine that drives the protocol, the API, shared folders and background tasks."""
