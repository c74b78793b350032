"""Progress announcements: which peers are notified of new chunks, and when."""

from ringgossip.protocol.core import NEVER
from ringgossip.protocol.lag import Lag
from ringgossip.protocol.upload.serving import ChunkAnnouncements
from tests.helpers.artifacts import peer

ROOT = b"r" * 32
A, B = peer(1), peer(2)


def messages(interval, elsewhere):
    """Return the indices announced to each peer when 40 chunks arrive within a second."""
    progress, heard = ChunkAnnouncements(interval, Lag(), {ROOT: elsewhere}), {A: [], B: []}
    for one in heard:
        progress.add(ROOT, one)
    for index in range(41):
        now = 0.025 * index if index < 40 else NEVER
        for send in progress.wake(progress.due) if progress.due < now else ():
            heard[send.to].append(send.message.indices)
        progress.held(ROOT, index, now)
    return heard


def test_interested_peers_are_notified_of_each_chunk():
    each = [(index,) for index in range(40)]
    assert messages(0.02, {}) == {A: each, B: each}


def test_peers_are_not_notified_of_chunks_they_have():
    heard = messages(0.02, {A: 2**38 - 1, B: -1})
    assert heard == {A: [(38,), (39,)], B: []}


def test_announcements_within_an_interval_are_batched():
    heard = messages(1.0, {})[A]
    assert len(heard) == 2
    assert [index for indices in heard for index in indices] == list(range(40))
