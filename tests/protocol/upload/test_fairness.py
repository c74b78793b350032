"""Upload shares, limits and budgets: bytes are proportional to shares, and no peer starves."""

from random import Random

import pytest

from ringgossip.config.settings import PRIORITIES, Budget
from ringgossip.content.record import Record
from ringgossip.events import BudgetSpent
from ringgossip.identity import PeerId
from ringgossip.protocol.core import LINK, BudgetUsed, Emit, LinkId, PersistSpent, Send, SendChunk
from ringgossip.protocol.policy.download_order import SHARES
from ringgossip.protocol.replicas.holdings.inventory import Inventory
from ringgossip.protocol.settings import UploadSettings
from ringgossip.protocol.upload.serving import Out, Serving
from ringgossip.wire.messages import Busy, GetChunks
from tests.helpers.artifacts import CHUNK, Origin, manifest_of, peer

ORIGIN = Origin()
GAMES = ORIGIN.record(manifest_of(4000))
MODEL = ORIGIN.record(manifest_of(4000, "model"), "m.pth", "models")
A, B, C = peer(1), peer(2), peer(3)
SPENT = "byte budget spent until 1970-04-12 00:00 UTC"
MONTH = "byte budget spent until 1970-05-01 00:00 UTC"
UPLINK = 20 * CHUNK  # bytes per second


class Uplink:
    """A saturated uplink: every requester always has requests queued, and bodies are sent one at a time."""

    def __init__(self, machine: Serving, wishes: dict[PeerId, tuple[Record, str]]) -> None:
        self.machine = machine
        self.wishes = wishes
        self.given: dict[PeerId, int] = dict.fromkeys(wishes, 0)
        self.gaps: dict[PeerId, float] = dict.fromkeys(wishes, 0.0)
        self.order: list[PeerId] = []
        self._last: dict[PeerId, float] = dict.fromkeys(wishes, 0.0)
        self._queue: list[SendChunk] = []
        self._asked: dict[PeerId, int] = dict.fromkeys(wishes, 0)
        for who in wishes:
            machine.link_opened(who, 0.0)

    def _ask(self, who: PeerId, now: float) -> Out:
        record, word = self.wishes[who]
        self._asked[who] += 1
        start = self._asked[who] * 16 % 3900
        indices = tuple(range(start, start + 16))
        ask = GetChunks(self._asked[who], record.root, indices, PRIORITIES.index(word))
        return self.machine.receive(ask, who, LinkId(1), now)

    def run(self, seconds: float) -> None:
        now = 0.0
        while now < seconds:
            for who in self.wishes:
                requester = self.machine._requesters[who]
                if len(requester.queue) < 8:
                    self._take(self._ask(who, now))
            self._take(self.machine.wake(now))
            if not self._queue:
                now += 0.002
                continue
            sent = self._queue.pop(0)
            now += sent.length / (4 * UPLINK)  # the rate limit is the bottleneck, not the link
            self.given[sent.peer] += sent.length
            self.order.append(sent.peer)
            self.gaps[sent.peer] = max(self.gaps[sent.peer], now - self._last[sent.peer])
            self._last[sent.peer] = now
            self._take(self.machine.chunk_sent(sent.peer, sent.request, sent.index, sent.length, now))

    def _take(self, out: Out) -> None:
        self._queue += [effect for effect in out if isinstance(effect, SendChunk)]


def serving(**more: object) -> Serving:
    inventory = Inventory()
    inventory.add(GAMES)
    inventory.add(MODEL)
    settings = UploadSettings(ahead_least=1, ahead_seconds=0.0)
    return Serving(settings=settings, inventory=inventory, rng=Random(1), now=0.0, rate=UPLINK, **more)  # type: ignore[arg-type]


@pytest.mark.parametrize("words", [("low", "normal"), ("normal", "critical"), ("background", "high")])
def test_priorities_divide_saturated_uplink_by_their_shares(words: tuple[str, str]) -> None:
    uplink = Uplink(serving(), {A: (GAMES, words[0]), B: (GAMES, words[1])})
    uplink.run(60.0)
    ratio = uplink.given[B] / uplink.given[A]
    assert ratio == pytest.approx(SHARES[words[1]] / SHARES[words[0]], rel=0.05)


def test_bytes_are_proportional_to_weight() -> None:
    machine = serving(weight_of=lambda who: {A: 50.0, B: 100.0, C: 50.0}[who])
    uplink = Uplink(machine, dict.fromkeys((A, B, C), (GAMES, "normal")))
    uplink.run(60.0)
    assert uplink.given[B] == pytest.approx(2 * uplink.given[A], rel=0.05)
    assert uplink.given[A] == pytest.approx(uplink.given[C], rel=0.05)


@pytest.mark.slow
def test_games_do_not_starve_behind_continuous_models() -> None:
    uplink = Uplink(serving(), {A: (MODEL, "critical"), B: (GAMES, "background"), C: (GAMES, "normal")})
    uplink.run(120.0)
    # With two peers waiting, the longest gap is 5 s + 2 s, plus the time for chunks in flight.
    assert max(uplink.gaps[B], uplink.gaps[C]) <= 5.0 + 2.0 + 2 * CHUNK / UPLINK
    # Games get at most a ninth of the bytes.
    assert uplink.given[A] / sum(uplink.given.values()) > 0.88
    pairs = zip(uplink.order, uplink.order[1:], strict=False)
    assert not [pair for pair in pairs if A not in pair]


def test_per_peer_limit_leaves_remaining_bandwidth_to_others() -> None:
    limit = 5 * CHUNK
    machine = serving(limit_of=lambda who: float(limit) if who == A else None)
    uplink = Uplink(machine, {A: (GAMES, "normal"), B: (GAMES, "normal")})
    uplink.run(20.0)
    assert uplink.given[A] / 20.0 == pytest.approx(limit, rel=0.05)
    assert uplink.given[B] / 20.0 == pytest.approx(UPLINK - limit, rel=0.05)


def test_limit_can_be_lifted_at_run_time() -> None:
    limits: dict[PeerId, float | None] = {A: float(CHUNK)}
    machine = serving(limit_of=limits.get)
    uplink = Uplink(machine, {A: (GAMES, "normal")})
    uplink.run(5.0)
    assert uplink.given[A] <= 7 * CHUNK
    limits[A] = None
    out = machine.set_limits(None, Budget(), 5.0)
    assert [effect for effect in out if isinstance(effect, SendChunk)]


def test_spent_budget_serves_only_critical_requests_until_next_day() -> None:
    machine = serving(budget=Budget(send_bytes_per_day=3 * CHUNK))
    machine.account.day_changed(100)
    machine.link_opened(A, 0.0)
    out = machine.receive(GetChunks(1, GAMES.root, tuple(range(8))), A, LinkId(1), 0.0)
    for index in range(2):
        out += machine.wake(1.0 + index)
        out += machine.chunk_sent(A, 1, index, CHUNK, 1.5 + index)
    assert len([effect for effect in out if isinstance(effect, SendChunk)]) == 3
    assert Emit(BudgetSpent("day", 3 * CHUNK)) in out
    assert Send(A, Busy(1, 30.0, SPENT), LINK) in out
    assert PersistSpent(BudgetUsed(100, 3 * CHUNK, 3 * CHUNK)) in out
    refused = machine.receive(GetChunks(2, GAMES.root, (5,)), A, LinkId(1), 5.0)
    assert refused == [Send(A, Busy(2, 30.0, SPENT), LINK)]
    machine.chunk_sent(A, 1, 2, CHUNK, 5.0)
    critical = GetChunks(3, GAMES.root, (6,), PRIORITIES.index("critical"))
    assert [type(effect) for effect in machine.receive(critical, A, LinkId(1), 6.0)][:1] == [SendChunk]
    machine.account.day_changed(101)
    out = machine.receive(GetChunks(4, GAMES.root, (7,)), A, LinkId(1), 7.0)
    out += machine.chunk_sent(A, 3, 6, CHUNK, 7.0)
    assert SendChunk(A, 4, GAMES.root, 7, CHUNK) in out


def test_spent_budget_survives_restart() -> None:
    machine = serving(budget=Budget(send_bytes_per_month=CHUNK), spent=BudgetUsed(100, 0, CHUNK))
    machine.link_opened(A, 0.0)
    refused = machine.receive(GetChunks(1, GAMES.root, (0,)), A, LinkId(1), 0.0)
    assert refused == [Send(A, Busy(1, 30.0, MONTH), LINK), Emit(BudgetSpent("month", CHUNK))]
    refused = machine.receive(GetChunks(2, GAMES.root, (0,)), A, LinkId(1), 0.0)
    assert refused == [Send(A, Busy(2, 30.0, MONTH), LINK)], "it is told once"
