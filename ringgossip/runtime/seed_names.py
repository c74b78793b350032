"""Find every address of the seeds' host names, such as all pods behind a headless Kubernetes service.

A dial by name reaches only the name's first address. The others become seeds of their own, each with its own
backoff, so one that is dead, belongs to a stranger or is this node does not hide the rest.
"""

import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from ringgossip._base.polling import Poll
from ringgossip.identity import Address
from ringgossip.net.sockets import KEPT, is_literal
from ringgossip.net.thread_pools import Workers

_INTERVAL = 5.0  # seconds between lookups while this node is alone; otherwise `KEPT`


def addresses_of(seed: Address) -> list[Address]:
    """Return the addresses of a seed, in the resolver's order with IPv4 first; blocks; raises `OSError`."""
    try:
        found = socket.getaddrinfo(seed.host, None, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise OSError(str(error)) from None
    found.sort(key=lambda row: row[0] != socket.AF_INET)
    return list(dict.fromkeys(Address(str(row[4][0]), seed.port) for row in found))


async def watch_seed_names(
    seeds: Callable[[], tuple[Address, ...]],
    is_alone: Callable[[], bool],
    workers: Workers,
    found: Callable[[list[Address]], None],
) -> None:
    """Resolve the names in `seeds()` periodically; call `found` with the addresses of multi-address names."""
    known: dict[Address, list[Address]] = {}
    resolved_at = trio.current_time()
    await trio.sleep(1.0)  # Usually the first address has answered by then, and the others are known members.
    poll = Poll(_INTERVAL)
    while True:
        names = [seed for seed in seeds() if not is_literal(seed.host)]
        if list(known) != names or is_alone() or trio.current_time() >= resolved_at + KEPT:
            before, known = known, {seed: known.get(seed, []) for seed in names}
            for seed in names:
                with suppress(OSError):  # Keep the last answer; the dial by name reports the error.
                    known[seed] = sorted(await workers.call(partial(addresses_of, seed)))
            resolved_at = trio.current_time()
            if known != before:
                found([address for each in known.values() if len(each) > 1 for address in each])
        await poll.wait(has_work=bool(names))
