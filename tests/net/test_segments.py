"""The bookkeeping of striped bodies, without sockets."""

import random

import pytest

from ringgossip.errors import PeerMisbehaved
from ringgossip.net.segments import MAX_OPEN_BODIES, MIN_SEGMENT, Head, Reassembly, SendLedger
from ringgossip.protocol.core import SendChunk

SIZE = 4 * MIN_SEGMENT


def begin(ledger: SendLedger, index: int = 0):
    return ledger.begin(SendChunk(bytes(16), 1, bytes(32), index, SIZE), SIZE, None)


@pytest.mark.parametrize("seed", range(20))
def test_every_body_arrives_once_whatever_is_reordered_stalled_or_broken(seed: int) -> None:
    rng, ledger, reassembly = random.Random(seed), SendLedger(), Reassembly()
    data = {index: rng.randbytes(SIZE) for index in range(12)}
    fresh = [(body, at) for body in (begin(ledger, i) for i in data) for at in range(0, SIZE, MIN_SEGMENT)]
    wires: dict[str, list[Head]] = {"a": [], "b": [], "mute": []}
    came = []
    for step in range(3000):
        now, name = step / 100, rng.choice(list(wires))
        if (late := ledger.due(now, name)) is not None:
            late.resent = True
            wires[name].append(ledger.send(late.body, late.offset, late.length, name, now))
        elif fresh:
            wires[name].append(ledger.send(*fresh.pop(0), MIN_SEGMENT, name, now))
        if name == "b" and rng.random() < 0.05:
            ledger.broken(name)
            wires[name].clear()
        elif name != "mute" and wires[name] and rng.random() < 0.5:
            head = wires[name].pop(0)
            part = memoryview(data[head.chunk])[head.offset : head.offset + head.length]
            if done := reassembly.add(head, part, now):
                came.append((head.chunk, bytes(done[0])))
            ledger.acknowledged([head.number], now)
    assert sorted(came) == sorted(data.items())
    assert reassembly.size == 0 and not ledger.abandon()


def test_nothing_is_sent_again_while_the_whole_path_is_slow() -> None:
    ledger = SendLedger()
    body = begin(ledger)
    ledger.acknowledged([ledger.send(body, 0, MIN_SEGMENT, "a", 0.0).number], 0.1)
    ledger.send(body, MIN_SEGMENT, MIN_SEGMENT, "a", 1.0)
    other = ledger.send(body, 2 * MIN_SEGMENT, MIN_SEGMENT, "b", 1.0)
    assert ledger.due(5.0, "a") is None and ledger.due(5.0, "b") is None
    ledger.acknowledged([other.number], 5.0)
    assert ledger.due(9.0, "b").offset == MIN_SEGMENT


def test_a_body_that_the_sender_gave_up_is_freed() -> None:
    ledger, reassembly, part = SendLedger(), Reassembly(), memoryview(bytes(MIN_SEGMENT))
    reassembly.add(ledger.send(begin(ledger), 0, MIN_SEGMENT, "a", 0.0), part, 0.0)
    assert ledger.broken("a") and len(ledger.abandon()) == 1
    reassembly.add(ledger.send(begin(ledger, 1), 0, MIN_SEGMENT, "b", 1.0), part, 1.0)
    assert reassembly.size == MIN_SEGMENT


def test_a_sender_cannot_make_the_receiver_keep_unbounded_state() -> None:
    with pytest.raises(PeerMisbehaved, match="only 1 bytes"):
        Reassembly().add(Head(1, 0, SIZE, 1, whole=False), memoryview(b"x"), 0.0)
    with pytest.raises(PeerMisbehaved, match="limit on partly sent chunks"):
        Reassembly().add(Head(1, 0, 1, 1, body=MAX_OPEN_BODIES + 1, whole=False), memoryview(b"x"), 0.0)
    reassembly, part = Reassembly(), memoryview(bytes(2**23))
    with pytest.raises(PeerMisbehaved, match="limit on partly sent chunks"):
        for serial in range(17):
            reassembly.add(Head(1, serial, 2**24, 2**23, body=serial, whole=False), part, 0.0)
