"""The invariant checks: each gets one history that breaks its promise and one that does not."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pytest

from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record, make_record
from ringgossip.events import ArtifactAnnounced, ArtifactCompleted, CopyConfirmed
from ringgossip.protocol.core import LINK, Effect, Emit, Persist, Published, Reserve, Send, SendChunk
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.checks.invariants import Checks, PromiseBroken
from ringgossip.simulation.disk import Disk, DiskTimes
from ringgossip.simulation.kernel import Kernel
from ringgossip.simulation.signer import Authority, FakeSigner
from ringgossip.simulation.specs import PeerSpec, new_content
from ringgossip.simulation.world import World
from ringgossip.wire.messages import GetChunks

CLUSTER = Authority("test")
KERNEL = Kernel(1)
KERNEL.add_owner()
KERNEL.add_owner()


@dataclass
class Witness:
    """The parts of a simulated node that the checks read."""

    index: int
    signer: FakeSigner
    kernel: Kernel = KERNEL
    disk: Disk = field(default_factory=lambda: Disk(DiskTimes()))
    core: Any = None

    @property
    def name(self) -> str:
        return self.certificate.name

    @property
    def certificate(self) -> Any:
        return self.signer.certificate


@dataclass
class Court:
    """Two stub nodes and the checks that observe them."""

    alice: Any = field(default_factory=lambda: Witness(0, CLUSTER.enroll("alice")))
    bob: Any = field(default_factory=lambda: Witness(1, CLUSTER.enroll("bob")))

    def __post_init__(self) -> None:
        self.checks = Checks([self.alice, self.bob])

    def step(self, node: Any, *effects: Effect) -> None:
        self.checks.after_step(node, effects)

    def broken(self, promise: str, deed: Callable[[], object]) -> None:
        with pytest.raises(PromiseBroken) as caught:
            deed()
        assert caught.value.promise == promise


CONTENT = new_content("x", 4 * 65536, 65536)
TEXT = "games/alice/games.db"


def record_of(sequence: int = 1, manifest: Manifest = CONTENT, stamp: int = 1) -> Record:
    alice = CLUSTER.enroll("alice")
    return make_record(
        kind="games", origin="alice", name="games.db", sequence=sequence, stamp=stamp, store=bytes(8),
        size=manifest.size, chunk_size=manifest.chunk_size, root=manifest.root, metadata={},
        signer=alice.certificate.peer_id, cluster="test", sign=alice.sign,
    )  # fmt: skip


def pull(disk: Disk, record: Record, chunks: int = 4) -> None:
    disk.begin(record, CONTENT)
    for index in range(chunks):
        disk.write(record.root, index)


def hold(disk: Disk, record: Record) -> None:
    pull(disk, record)
    assert disk.finalise(record, keep_predecessor=False)[0]


def test_s1_detects_visible_file_with_missing_or_corrupt_chunk() -> None:
    court, record = Court(), record_of()
    pull(court.bob.disk, record, 3)
    court.broken("S1", lambda: court.checks.before_visible(court.bob, record))
    court.bob.disk.write(record.root, 3)
    court.checks.before_visible(court.bob, record)
    court.bob.disk.damaged[record.root, 2] = bytes(32)
    court.broken("S1", lambda: court.checks.before_visible(court.bob, record))


def test_s1_detects_content_that_differs_from_the_record() -> None:
    court, record = Court(), record_of()
    pull(court.bob.disk, record)
    other = new_content("other", 4 * 65536, 65536)
    court.bob.disk.partials[record.root].manifest = other
    court.broken("S1", lambda: court.checks.before_visible(court.bob, record))


def test_s1_detects_visible_version_without_content() -> None:
    court, record = Court(), record_of()
    court.broken("S1", lambda: court.checks.before_visible(court.bob, record))
    hold(court.bob.disk, record)
    court.checks.before_visible(court.bob, record_of(2))  # only the metadata is new


def test_s2_detects_dropping_newest_or_pinned_version() -> None:
    court = Court()
    hold(court.bob.disk, record_of(1))
    court.broken("S2", lambda: court.checks.before_drop(court.bob, record_of(1)))
    hold(court.bob.disk, record_of(2))
    court.checks.before_drop(court.bob, record_of(1))
    court.bob.disk.holdings[record_of(1).key, 1].is_predecessor = True
    court.broken("S2", lambda: court.checks.before_drop(court.bob, record_of(1)))


@pytest.mark.parametrize("deed", ["change", "delete", "add"])
def test_s2_detects_changes_to_user_files(deed: str) -> None:
    court = Court()
    court.alice.disk.stage(CONTENT, "/user/a.pth", True)
    court.checks.user_wrote(court.alice, "/user/a.pth", CONTENT.root)
    court.checks.user_files_untouched()
    files = court.alice.disk.user_files
    if deed == "change":
        files["/user/a.pth"] = bytes(32)
    elif deed == "delete":
        del files["/user/a.pth"]
    else:
        files["/user/b.pth"] = bytes(32)
    court.broken("S2", court.checks.user_files_untouched)


def test_s2_detects_evicting_last_copy_or_own_file() -> None:
    court, record = Court(), record_of()
    hold(court.bob.disk, record)
    with pytest.raises(PromiseBroken, match=r"S2 .* the last copy there is"):
        court.checks.before_evict(court.bob, record)
    hold(court.alice.disk, record)
    court.checks.before_evict(court.bob, record)
    court.checks.before_evict(court.alice, record)  # An author may release its snapshot,
    court.bob.disk.drop(record)
    hold(court.bob.disk, record_of(2))
    court.broken("S2", lambda: court.checks.before_evict(court.alice, record))  # but not for a later one.
    record = record_of(2)
    hold(court.alice.disk, record)
    court.checks.before_evict(court.bob, record)
    [held] = court.bob.disk.holdings.values()
    held.of_user = True
    court.broken("S2", lambda: court.checks.before_evict(court.bob, record))


def test_s3_detects_two_records_with_one_sequence() -> None:
    court = Court()
    court.step(court.alice, Published(1, record_of(1), unchanged=False))
    court.step(court.bob, Persist(record_of(1)))
    court.broken("S3", lambda: court.step(court.bob, Persist(record_of(1, stamp=2))))
    court.checks.forgetful["alice"] = None
    court.step(court.bob, Persist(record_of(1, stamp=2)))


def test_s3_detects_announced_sequence_going_back() -> None:
    court = Court()
    court.step(court.bob, Emit(ArtifactAnnounced(TEXT, 2, 100)))
    court.step(court.alice, Emit(ArtifactAnnounced(TEXT, 1, 100)))
    court.broken("S3", lambda: court.step(court.bob, Emit(ArtifactAnnounced(TEXT, 1, 100))))


def test_s3_detects_visible_version_going_back() -> None:
    court = Court()
    hold(court.bob.disk, record_of(2))
    court.step(court.bob, Emit(ArtifactCompleted(TEXT, 2, 100, "path")))
    court.broken("S3", lambda: court.step(court.bob, Emit(ArtifactCompleted(TEXT, 1, 100, "path"))))


def test_s4_detects_unrequested_or_duplicate_chunk() -> None:
    court, record = Court(), record_of()
    alice, bob = court.alice.certificate.peer_id, court.bob.certificate.peer_id
    give = SendChunk(bob, 7, record.root, 2, 65536)
    court.broken("S4", lambda: court.step(court.alice, give))
    court.step(court.bob, Send(alice, GetChunks(7, record.root, (1, 2)), LINK))
    court.broken("S4", lambda: court.step(court.alice, SendChunk(bob, 7, record.root, 3, 65536)))
    court.broken("S4", lambda: court.step(court.alice, SendChunk(bob, 8, record.root, 2, 65536)))
    court.step(court.alice, give)
    court.broken("S4", lambda: court.step(court.alice, give))


def test_s6_detects_confirmed_copy_that_never_existed() -> None:
    court = Court()
    confirmed = Emit(CopyConfirmed(TEXT, 1, "bob"))
    pull(court.bob.disk, record_of())
    with pytest.raises(PromiseBroken, match=r"S6 .* which has none"):
        court.step(court.alice, confirmed)
    assert court.bob.disk.finalise(record_of(), keep_predecessor=False)[0]
    court.step(court.alice, confirmed)
    court.bob.disk.wipe()
    court.step(court.alice, confirmed)


def test_s6_detects_confirmed_copy_that_is_not_synced() -> None:
    court = Court()
    pull(court.bob.disk, record_of())
    court.bob.disk.ignores_sync = True
    assert court.bob.disk.finalise(record_of(), keep_predecessor=False)[0]
    # software cannot detect a disk that fakes fsync
    court.step(court.alice, Emit(CopyConfirmed(TEXT, 1, "bob")))
    court.bob.disk.ignores_sync = False
    court.broken("S6", lambda: court.step(court.alice, Emit(CopyConfirmed(TEXT, 1, "bob"))))
    court.bob.disk.sync()
    court.step(court.alice, Emit(CopyConfirmed(TEXT, 1, "bob")))


@pytest.mark.parametrize(
    ("spec", "refused"),
    [
        (PeerSpec("a", role="coordinator"), True),
        (PeerSpec("a", role="coordinator", rules=RuleSettings(receive=("games",))), False),
        (PeerSpec("a", role="coordinator", rules=RuleSettings(want=("models",))), True),
        (PeerSpec("a", rules=RuleSettings(receive=("models",))), True),
        (PeerSpec("a", rules=RuleSettings(exclude=(("a", ("games",)),))), True),
        (PeerSpec("a", rules=RuleSettings(exclude=(("b", ("games",)),))), False),
        (PeerSpec("a", rules=RuleSettings(state="retired")), True),
        (PeerSpec("a", role="training"), False),
    ],
)
def test_s4_detects_receiving_a_refused_kind(spec: PeerSpec, refused: bool) -> None:
    world = World([spec])
    world.start()
    step = partial(world.checks.after_step, world.nodes[0], [Reserve(record_of())])
    if refused:
        Court().broken("S4", step)
    else:
        step()
