"""The tasks behind `--outbox`, and behind an inbox for the items of a queue."""
