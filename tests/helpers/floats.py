"""Arrays of weights as bytes, before and after a small dense update."""

import numpy


def versions(length: int, width: int = 4, step: float = 1e-6) -> tuple[bytes, bytes]:
    """Return `length` bytes of fp32 (`width` 4) or bf16 (2) weights, and the same after noise of `step`."""
    draw, count = numpy.random.default_rng(0), length // width + 1
    old = draw.normal(0, 0.02, count)

    def packed(values: numpy.ndarray) -> bytes:
        return values.astype("<f4").view("u1").reshape(-1, 4)[:, 4 - width :].tobytes()[:length]

    return packed(old), packed(old + draw.normal(0, step, count))
