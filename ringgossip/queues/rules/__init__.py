"""The decisions and formats of queues, without I/O."""
