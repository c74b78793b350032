"""Mutation tests: each planted bug must break a promise in the simulator.

Every bug is plausible in production code, and is patched into a state machine or into the driver
that runs its effects. `BUGS` gives, for each, the first of 1,000 seeds that exposes it.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from ringgossip.content.record import Record
from ringgossip.protocol.catalog.anti_entropy import AntiEntropy
from ringgossip.protocol.catalog.rumors import Rumors
from ringgossip.protocol.core import NEVER, Drop, Finalise, SendChunk
from ringgossip.protocol.download.pull import Phase, Pull
from ringgossip.protocol.download.request_scheduler import RequestScheduler
from ringgossip.protocol.download.sources import ChunkSource
from ringgossip.protocol.membership.failure_detector import Suspicion
from ringgossip.protocol.membership.local_node import LocalNode
from ringgossip.protocol.membership.member_table import MemberEntry
from ringgossip.protocol.peer import PeerCore, on_copies
from ringgossip.protocol.peer.dispatch import finish
from ringgossip.protocol.policy.receiving_rules import YES
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.replicas.assignment.wants import Wants
from ringgossip.protocol.replicas.holdings.replica_map import ReplicaMap
from ringgossip.protocol.upload.serving import Serving
from ringgossip.simulation.disk import Disk
from ringgossip.simulation.disk_effects import Bodies
from ringgossip.simulation.net.links import Links
from ringgossip.simulation.stories.running import run_story
from ringgossip.simulation.stories.schema import read_story
from ringgossip.simulation.stories.story import Story
from tests.helpers.release_cases import at_release

pytestmark = pytest.mark.slow

PLAIN = """
story: planted
peers: [{count: 5, role: selfplay, want: all, name: peer}]
copies: 3
workload:
  - publish: {by: all, kind: models, name: best.pth, size: 3 MB, at: 3, every: 6, until: 15, spread: 5}
faults:
  - partition: {at: 5, group: [0, 1], seconds: 8}
  - pause: {at: 6, peer: 3, seconds: 6}
safety: 18
liveness: {within: 40}
promises:
  eventually: {L1: 40, L2: 40, L3: 40, quiet: 40}
"""
LYING = """
peers: [{count: 5, role: selfplay, want: all, name: peer, up: 5 MB/s}]
network: {carrier: pieces}
workload:
  - publish: {by: [0, 1], kind: models, name: best.pth, size: 12 MB, at: 4}
faults:
  - liar: {at: 3, peer: 2, ways: [chunks], seconds: 14}
safety: 18
liveness: {within: 60}
"""
POWER = """
peers: [{count: 3, role: selfplay, want: all, name: peer}]
workload:
  - publish: {by: 0, kind: games, name: selfplay.db, size: 60 KB, at: 3, every: 0.2, until: 12}
faults:
  - crash: {at: 5, peer: 0, seconds: 0.5, machine: true}
  - crash: {at: 8, peer: 0, seconds: 0.5, machine: true}
safety: 13
liveness: {within: 90}
"""
LARGE = """
peers: [{count: 3, role: selfplay, want: all, name: peer}]
workload:
  - publish: {by: 0, kind: models, name: large.pth, size: 200 MB, at: 3}
safety: 8
liveness: {within: 60}
"""
STRANGERS = """
peers:
  - {count: 4, role: selfplay, want: all, name: peer}
  - {count: 1, stranger: true, certified: true}
workload:
  - publish: {by: 0, kind: models, name: best.pth, size: 1 MB, at: 3}
faults:
  - knocking: {at: 4, peer: 1, rate: 60, seconds: 8}
safety: 14
liveness: {within: 30}
"""
ROLES = """
peers:
  - {count: 3, role: selfplay, want: all, name: peer}
  - {name: chief, role: coordinator}
copies: 2
workload:
  - publish: {by: 0, kind: models, name: best.pth, size: 1 MB, at: 3}
safety: 6
liveness: {within: 30}
"""
GONE = """
peers: 8
network: {loss: 0.1}
faults:
  - crash: {at: 5, peer: 3, seconds: 60, machine: true}
  - partition: {at: 6, group: [0, 1], seconds: 20}
safety: 45
liveness: {within: 60}
"""
LOSSY = """
peers: 8
network: {loss: 0.2}
safety: 40
promises: {always: [no_false_death]}
"""
BRIEF = """
peers: 5
safety: 4
liveness: {within: 3}
promises: {eventually: {L2: 3}}
"""
STORIES = {
    "plain": PLAIN, "lying": LYING, "power": POWER, "large": LARGE, "strangers": STRANGERS, "roles": ROLES,
    "gone": GONE, "lossy": LOSSY, "brief": BRIEF,
}  # fmt: skip


def story_of(tmp_path: Path, name: str) -> Story:
    path = tmp_path / f"{name}.yaml"
    path.write_text(STORIES[name])
    return read_story(path)


# --- the bugs -------------------------------------------------------------------------------------


def _nothing(*_: Any, **__: Any) -> list[Any]:
    return []


def finished_one_chunk_early(patch: pytest.MonkeyPatch) -> None:
    """A download counts as complete while its last chunk is still outstanding."""

    def complete(pull: Pull) -> bool:
        here = pull.phase is Phase.PULLING and not pull.needed and not pull.copying
        return here and len(pull.asked) <= 1

    patch.setattr(Pull, "complete", property(complete))


def stored_unverified(patch: pytest.MonkeyPatch) -> None:
    """Chunks are written without checking their hash."""
    ends, written = Bodies.ends, Bodies._written
    wrong: dict[tuple[int, bytes, int], bytes] = {}

    def unread(bodies: Bodies, end: Any, peer: Any, body: Any, now: float) -> list[Any]:
        accepted, _ = bodies._accepted.get((peer, body.request, body.index), (None, None))
        if accepted is not None and accepted.hash != body.hash:
            wrong[id(bodies), accepted.root, accepted.index] = body.hash
            body = replace(body, hash=accepted.hash)
        return ends(bodies, end, peer, body, now)

    def kept(bodies: Bodies, peer: Any, accepted: Any, now: float) -> list[Any]:
        out = written(bodies, peer, accepted, now)
        false = wrong.pop((id(bodies), accepted.root, accepted.index), None)
        if false is not None:
            bodies._store.disk.damaged[accepted.root, accepted.index] = false
        return out

    patch.setattr(Bodies, "ends", unread)
    patch.setattr(Bodies, "_written", kept)


def newest_dropped(patch: pytest.MonkeyPatch) -> None:
    """The newest version is dropped instead of the superseded one."""
    drop_superseded = on_copies.drop_superseded

    def wrong(m: Any, now: float) -> Any:
        return [
            Drop(m.versions.visible(effect.record.key) or effect.record)
            if isinstance(effect, Drop)
            else effect
            for effect in drop_superseded(m, now)
        ]

    patch.setattr(on_copies, "drop_superseded", wrong)


def replica_over_the_users_file(patch: pytest.MonkeyPatch) -> None:
    """A replica is written to the origin's path instead of our data folder."""
    finalise = Disk.finalise

    def wrong(disk: Disk, record: Record, *kept: bool) -> Any:
        disk.user_files[f"/user/{record.name}"] = record.root
        return finalise(disk, record, *kept)

    patch.setattr(Disk, "finalise", wrong)


def number_told_before_it_is_synced(patch: pytest.MonkeyPatch) -> None:
    """Our own record is not synced, so its sequence is reused after a power cut."""
    put_record = Disk.put_record

    def unsynced(disk: Disk, record: Record, *, ours: bool) -> None:
        disk.ignores_sync, before = True, disk.ignores_sync
        put_record(disk, record, ours=ours)
        disk.ignores_sync = before

    patch.setattr(Disk, "put_record", unsynced)


def wrong_chunk_given(patch: pytest.MonkeyPatch) -> None:
    """The chunk after the requested one is sent."""
    grant = Serving._grant

    def wrong(serving: Serving, now: float) -> list[Any]:
        effects = grant(serving, now)
        return [
            replace(effect, index=effect.index + 1) if isinstance(effect, SendChunk) else effect
            for effect in effects
        ]

    patch.setattr(Serving, "_grant", wrong)


def eligibility_not_asked(patch: pytest.MonkeyPatch) -> None:
    """Eligibility is never checked, so a coordinator receives everything."""
    patch.setattr(LocalDemand, "may_receive", lambda *_: YES)
    patch.setattr(Wants, "our_verdict", lambda *_: YES)


def budget_ignored(patch: pytest.MonkeyPatch) -> None:
    """Requests ignore both the in-flight budget and the per-link window."""
    patch.setattr(RequestScheduler, "_limit", lambda scheduler, *_: scheduler._settings.request_chunks)
    patch.setattr(ChunkSource, "window", lambda *_: 2**40)


def copy_not_synced(patch: pytest.MonkeyPatch) -> None:
    """A complete file is renamed and announced before it is synced."""
    finalise = Disk.finalise

    def unsynced(disk: Disk, record: Record, *kept: bool) -> Any:
        disk.ignores_sync, before = True, disk.ignores_sync
        answer = finalise(disk, record, *kept)
        disk.ignores_sync = before
        return answer

    patch.setattr(Disk, "finalise", unsynced)


def receipt_before_the_rename(patch: pytest.MonkeyPatch) -> None:
    """A copy is announced when its last chunk is written, not when it is visible."""
    chunk_stored = PeerCore.chunk_stored

    def early(core: PeerCore, *arguments: Any) -> list[Any]:
        effects = chunk_stored(core, *arguments)
        for effect in list(effects):
            if isinstance(effect, Finalise):
                core.machines.inventory.add(effect.record)
                concerned = core.machines.shared_storage.peers_to_notify(effect.record)
                held = core.machines.replica_map.on_copy_added(effect.record, concerned, arguments[-1])
                effects += finish(core.machines, held, arguments[-1])
        return effects

    patch.setattr(PeerCore, "chunk_stored", early)


def key_not_asked_on_links(patch: pytest.MonkeyPatch) -> None:
    """A valid certificate opens a link without the gossip key, so no node can be locked out."""
    shake = Links._handshake

    def trusting(links: Links, source: Any, address: Any, expected: Any, target: int, started: float) -> None:
        accepting: Any = links._sides[target]
        here, there = source.keys, accepting.keys
        source.keys = accepting.keys = [*here, *there]
        shake(links, source, address, expected, target, started)
        source.keys, accepting.keys = here, there

    patch.setattr(Links, "_handshake", trusting)


def every_invalid_packet_is_reported(patch: pytest.MonkeyPatch) -> None:
    """Events about unauthenticated peers are not rate limited."""
    patch.setattr("ringgossip.protocol.event_throttle.STRANGERS_INTERVAL", 0.0)


def nothing_compared_nothing_told(patch: pytest.MonkeyPatch) -> None:
    """Rumors and anti-entropy are both disabled, so catalogs never converge."""
    patch.setattr(AntiEntropy, "wake", _nothing)
    patch.setattr(AntiEntropy, "heard_root", _nothing)
    patch.setattr(AntiEntropy, "next_wakeup", lambda *_: NEVER)
    patch.setattr(Rumors, "spread", _nothing)


def never_refuted(patch: pytest.MonkeyPatch) -> None:
    """A node never refutes reports that it is suspect or dead."""
    patch.setattr(LocalNode, "hear", lambda *_: False)


def copies_not_heard(patch: pytest.MonkeyPatch) -> None:
    """Holdings reports from other peers are ignored."""
    patch.setattr(ReplicaMap, "receive", lambda *_: ([], []))


def last_word_wins(patch: pytest.MonkeyPatch) -> None:
    """Any statement about a member overrides any other."""
    patch.setattr(MemberEntry, "is_overridden_by", lambda *_: True)


def the_dead_come_back(patch: pytest.MonkeyPatch) -> None:
    """Within one incarnation, the latest update wins instead of the most severe state."""

    def is_overridden_by(entry: MemberEntry, boot: int, incarnation: int, state: int) -> bool:
        here = (entry.meta.boot, entry.incarnation)
        return (boot, incarnation) > here or ((boot, incarnation) == here and state != entry.state)

    patch.setattr(MemberEntry, "is_overridden_by", is_overridden_by)


def news_for_ever(patch: pytest.MonkeyPatch) -> None:
    """Rumors never expire."""
    wake = Rumors.wake

    def endless(rumors: Rumors, now: float) -> list[Any]:
        for rumor in rumors._hot.values():
            rumor.rounds = 0
            rumor.knows.clear()
        return wake(rumors, now)

    patch.setattr(Rumors, "wake", endless)
    patch.setattr(Rumors, "_useless", _nothing)


def no_time_to_refute(patch: pytest.MonkeyPatch) -> None:
    """A suspicion times out immediately."""
    patch.setattr(Suspicion, "deadline", property(lambda suspicion: suspicion.started))


def a_table_that_grows(patch: pytest.MonkeyPatch) -> None:
    """Every received message is appended to a table that has no declared limit."""
    receive = PeerCore.receive

    def remembered(core: PeerCore, *heard: Any) -> list[Any]:
        table: list[Any] = vars(core.machines.repair).setdefault("heard", [])
        table += heard
        return receive(core, *heard)

    patch.setattr(PeerCore, "receive", remembered)


@dataclass(frozen=True)
class Bug:
    """A bug, the promises any of which it may break first, and the first seed of its story that shows it."""

    plant: Callable[[pytest.MonkeyPatch], None]
    promises: tuple[str, ...]
    story: str
    seed: int = 0


BUGS = [
    Bug(finished_one_chunk_early, ("S1",), "plain"),
    Bug(stored_unverified, ("S1",), "lying"),
    Bug(newest_dropped, ("S2",), "plain"),
    Bug(replica_over_the_users_file, ("S2",), "plain"),
    Bug(number_told_before_it_is_synced, ("S3",), "power"),
    Bug(wrong_chunk_given, ("S4",), "plain"),
    Bug(eligibility_not_asked, ("S4",), "roles"),
    Bug(budget_ignored, ("S5",), "large"),
    Bug(a_table_that_grows, ("S5",), "plain"),
    Bug(a_table_that_grows, ("S5",), "brief"),
    Bug(copy_not_synced, ("S6",), "plain"),
    Bug(receipt_before_the_rename, ("S6",), "plain"),
    Bug(key_not_asked_on_links, ("S7",), "strangers"),
    Bug(every_invalid_packet_is_reported, ("S7",), "strangers"),
    Bug(nothing_compared_nothing_told, ("L1",), "plain"),
    Bug(never_refuted, ("L2",), "plain"),
    Bug(copies_not_heard, ("L3",), "plain"),
    Bug(last_word_wins, ("monotone_incarnations", "no_resurrection"), "plain"),
    Bug(the_dead_come_back, ("no_resurrection",), "gone"),
    Bug(news_for_ever, ("quiet",), "plain"),
    Bug(no_time_to_refute, ("no_false_death",), "lossy", 2),
]


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.plant.__name__)
def test_a_planted_bug_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bug: Bug) -> None:
    story = story_of(tmp_path, bug.story)
    bug.plant(monkeypatch)
    run = run_story(story, bug.seed)
    assert run.failure in bug.promises, (run.failure, run.crash)


def test_a_table_that_grows_is_found_long_before_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    a_table_that_grows(monkeypatch)
    [broken] = [each for each in run_story(story_of(tmp_path, "plain"), 0).promises if each.broken]
    match = re.search(r"is broken at ([0-9.]+) s", broken.detail)
    assert match is not None and float(match[1]) < 18


def control_runs() -> list[object]:
    """Return four seeds of each story. The gate runs the first, and any that shows a planted bug."""
    planted = {(bug.story, bug.seed) for bug in BUGS}
    runs = [(name, seed) for name in STORIES for seed in range(4)]
    in_gate = [(name, seed) for name, seed in runs if seed == 0 or (name, seed) in planted]
    return [*in_gate, *at_release(*(run for run in runs if run not in in_gate))]


@pytest.mark.parametrize(("name", "seed"), control_runs())
def test_without_a_bug_nothing_is_found(tmp_path: Path, name: str, seed: int) -> None:
    run = run_story(story_of(tmp_path, name), seed)
    assert run.passed, (run.failure, run.crash)
