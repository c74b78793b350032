"""A forked child must not keep the peer's ports or store lock."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ringgossip.identity import Address
from ringgossip.net.ports import open_ports
from ringgossip.storage.layout import Layout


@contextmanager
def forked_child() -> Iterator[None]:
    """Fork a child that is running when the block begins and exits when it ends."""
    waits, ends = os.pipe()
    hears, tells = os.pipe()
    child = os.fork()
    if not child:
        os.close(ends)
        os.write(tells, b".")
        os.read(waits, 1)
        os._exit(0)
    os.close(waits)
    os.close(tells)
    os.read(hears, 1)
    os.close(hears)
    try:
        yield
    finally:
        os.close(ends)
        os.waitpid(child, 0)


def test_forked_child_holds_neither_the_ports_nor_the_store_lock(tmp_path: Path) -> None:
    ports, lock = open_ports(Address("127.0.0.1", 0)), Layout(tmp_path / "data").lock()
    with forked_child():
        ports.close()
        lock.close()
        open_ports(ports.address).close()
        Layout(tmp_path / "data").lock().close()
