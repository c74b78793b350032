"""The protocol's state machines, without I/O. `core` describes their interface."""
