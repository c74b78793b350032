"""The kept predecessors of a JSON Lines file that is rotated many times."""

import io
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import trio
from artifacts import Origin

from ringgossip.content.chunks import hash_stream
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import JSONL_EPOCH, Record
from ringgossip.node.predecessors import Predecessors

AUTHOR, CHUNK = Origin(), 65536


class Holder:
    """A stand-in for the engine and the contents of a peer that keeps every version of one file."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.count, self.reads, self.expired_up_to = folder, 0, 0, 0
        self.held: dict[int, Record] = {}
        query = SimpleNamespace(
            visible=lambda _: self.held[self.count],
            holds=lambda record: record.sequence in self.held,
            is_pinned=lambda _: False,
            is_past_lifetime=lambda record: record.sequence <= self.expired_up_to,
        )
        engine = SimpleNamespace(
            core=SimpleNamespace(query=query, remove_copy=lambda record, *_: record.sequence),
            store=SimpleNamespace(path_of=lambda record: folder / str(record.sequence)),
            pools=SimpleNamespace(copiers=self),
            perform=self.held.pop,
        )
        self.predecessors = Predecessors(engine, self)

    async def verify(self, *_: object) -> bool:
        self.reads += 1
        return True

    async def call(self, work):
        return work()

    def add(self, lines: bytes) -> None:
        self.count += 1
        (self.folder / str(self.count)).write_bytes(lines)
        manifest = Manifest(len(lines), CHUNK, hash_stream(io.BytesIO(lines), len(lines), CHUNK))
        self.held[self.count] = AUTHOR.record(
            manifest, name="g.jsonl", sequence=self.count, metadata={JSONL_EPOCH: str(self.count)}
        )

    def compare(self) -> int:
        """Run one round; return how many files it read."""
        self.reads = 0
        trio.run(self.predecessors._consider_all, list(self.held.values())[:-1], Event())
        return self.reads


def test_rotations_cost_linear_work_and_end_with_the_lifetime(tmp_path: Path) -> None:
    holder = Holder(tmp_path)
    for number in range(200):
        holder.add(b"[%d]\n" % number)
    assert holder.compare() <= 11 * 200 and holder.compare() == 0
    holder.add(b"[198]\n[200]\n")
    assert holder.compare() < 50
    assert set(range(1, 202)) - set(holder.held) == {199}, "the new version begins with its lines"
    holder.expired_up_to = 197
    holder.compare()
    assert list(holder.held) == [198, 200, 201]
