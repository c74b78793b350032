"""Buffers that a thread reuses for each chunk. A new MiB is filled with zeros while the GIL is held."""

from threading import local

_buffers = local()


def scratch(purpose: str, length: int) -> memoryview:
    """Return this thread's buffer for a purpose. It is valid until the thread asks for it again."""
    buffer = getattr(_buffers, purpose, None)
    if buffer is None or len(buffer) < length:
        buffer = bytearray(length)
        setattr(_buffers, purpose, buffer)
    return memoryview(buffer)[:length]
