"""Queues, without I/O: when an outbox packs its files, and what an inbox does with each item."""
