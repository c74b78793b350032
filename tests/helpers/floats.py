"""Arrays of weights as bytes, before and after a small dense update."""

from functools import cache

import numpy

from ringgossip.weights import floats


def versions(length: int, width: int = 4, step: float = 1e-6) -> tuple[bytes, bytes]:
    """Return `length` bytes of fp32 (`width` 4) or bf16 (2) weights, and the same after noise of `step`."""
    draw, count = numpy.random.default_rng(0), length // width + 1
    old = draw.normal(0, 0.02, count)

    def packed(values: numpy.ndarray) -> bytes:
        return values.astype("<f4").view("u1").reshape(-1, 4)[:, 4 - width :].tobytes()[:length]

    return packed(old), packed(old + draw.normal(0, step, count))


def around(old: bytes, chunk_size: int, index: int = 0) -> floats.Older:
    """Return a reader of the chunks of `old` around chunk `index`."""

    def read(distance: int) -> bytes:
        start = (index + distance) * chunk_size
        return old[start : start + chunk_size] if start >= 0 else b""

    return read


def mode_of(body: bytes) -> floats.Mode | None:
    """Return the mode of a frame of floats; None for any other body."""
    return floats.Mode(body[3]) if floats.is_frame(body) else None


@cache
def trained(step: int, size: int) -> bytes:
    """Return bf16 weights after some steps, each of which changes one number in a hundred."""
    if step == 0:
        return versions(size, 2)[0]
    numbers = numpy.frombuffer(trained(step - 1, size), "<u2").copy()
    numbers[numpy.random.default_rng(step).integers(0, len(numbers), len(numbers) // 100)] += 1
    return numbers.tobytes()
