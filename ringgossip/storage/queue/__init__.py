"""The files of a queue: packing and deleting those of an outbox, and placing those of an inbox."""
