"""Seed all that real peers draw at random: gossip partners, jitter, keys, node names, and the order of tasks.

The product has no switch for this, because its keys and nonces come from the same sources.
"""

import os
import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from trio._core import _run as scheduler


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Replace the sources of randomness in this process."""

    @cache
    def stream(length: int) -> random.Random:
        """Each length has its own, so that one more temporary name changes no later key."""
        return random.Random(f"{seed} {length}")

    def urandom(length: int) -> bytes:
        return stream(length).randbytes(length)

    keys, state = random.Random(f"{seed} keys"), random.getstate()
    random.seed(seed)
    try:
        with (
            patch.object(os, "urandom", urandom),
            patch.object(random, "_urandom", urandom),  # the source of `secrets`
            patch.object(
                Ed25519PrivateKey,
                "generate",
                lambda: Ed25519PrivateKey.from_private_bytes(keys.randbytes(32)),
            ),
            # trio has these two for Hypothesis.
            patch.object(scheduler, "_ALLOW_DETERMINISTIC_SCHEDULING", True),
            patch.object(scheduler, "_r", random.Random(seed)),
        ):
            yield
    finally:
        random.setstate(state)


def fix_order_of_sets() -> None:
    """Start this program again with a fixed hash seed, unless it has one."""
    if "PYTHONHASHSEED" not in os.environ:
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
