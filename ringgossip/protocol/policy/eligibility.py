"""Decide whether a peer may receive a kind of data: yes, or no with a reason.

What the rules know of a peer is one row, `Candidate`: from its signed card, or
from our own settings. What a peer decided about itself (which kinds it refuses,
and why) travels in its card and is believed; so all peers that hold the same
cards decide alike.

The receiver asks before it reserves, the sender before it pushes; the reason
travels to the other side as its code. Reasons that stay come before those that
pass, so that `explain` names what a person would have to change.

Eligible is not wanted: see `wanting`. Source: reference, "Node Eligibility";
field notes, section 1 (disk, coordinator SKIP) and incident 7.
"""

from collections.abc import Iterable, Mapping
from dataclasses import field

from ringgossip.config.settings import DiskRules
from ringgossip.frozen import frozen
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.text import bytes_text


@frozen
class DiskUse:
    """A disk in bytes. `free` is what an ordinary user may still write, as `df` shows it."""

    used: int
    free: int

    @property
    def share(self) -> float:
        """The part that is used, 0 to 1."""
        return self.used / (self.used + self.free) if self.used + self.free else 1.0


@frozen
class Candidate:
    """A peer as giver, holder or receiver."""

    name: str
    peer: PeerId
    role: str = "selfplay"
    state: str = "ready"
    ephemeral: bool = False
    training: bool = False  # a training run is under way there
    priority: bool = False  # somebody wrote its name under `priority_nodes`
    provider: str = ""
    storage_group: str | None = None
    disk: DiskUse | None = None
    disk_stopped: bool = False  # hysteresis: what `eligibility.disk_stops` said last
    receive: tuple[str, ...] | None = None  # kinds it may be given; None: as the rules say
    want: tuple[str, ...] | None = None  # kinds it pulls; None: as its role's row says
    excluded: tuple[str, ...] = ()  # kinds that somebody forbade it
    # kind -> code, all that its card refuses; None: no card told, so the rules judge the rest of this row.
    refuses: Mapping[str, str] | None = field(default=None, hash=False)

    @property
    def place(self) -> tuple[str, str | PeerId]:
        """Where its copies lie: two candidates with one place share a disk."""
        return ("peer", self.peer) if self.storage_group is None else ("group", self.storage_group)

    @property
    def trains(self) -> bool:
        """Counted as a training node."""
        return "training" in self.role or self.priority


# What a code means when nothing but the code is known: it came over the wire.
CODES = {
    "coordinator": "a coordinator receives nothing unless its `receive:` says so",
    "excluded": "it is excluded from this kind of data",
    "unknown_kind": "its ringgossip does not know this kind of data",
    "unknown_folders": "its ringgossip does not know whole folders",
    "unknown_origin": "its version lets in no node that joined by a token, as its origin did",
    "status": "it is not ready",
    "kind": "its `receive:` does not name this kind of data",
    "disk": "its disk is too full",
    "storage_group": "it shares a disk with a node that has the file",
    "evicted": "its `keep:` rules let it go, and nobody there asked for it since",
    "not_wanted": "nobody there asked for it, and other nodes hold enough copies",
    "withdrawn": "its origin withdrew it",
    "expired": "it has expired",
    "retired": "the cluster's authority retired the node that published it",
    "not_permitted": "the certificate of the node that published it does not allow that",
}


@frozen
class Yes:
    """It may. True as a condition."""

    def __bool__(self) -> bool:
        return True


@frozen
class No:
    """It may not. `code` is a word of `CODES` for scripts, `sentence` is for people. False as a condition."""

    code: str
    sentence: str

    def __bool__(self) -> bool:
        return False


Verdict = Yes | No
YES = Yes()
_USUAL = DiskRules()


def disk_stops(stopped: bool, disk: DiskUse | None, rules: DiskRules) -> bool:
    """Return whether a disk that was (not) `stopped` stops all kinds but essential ones now.

    A full share stops only when little is free as well, and a floor stops by
    itself. Once stopped it goes on at `resume_percent`, or when twice of what
    `min_free_bytes` demands is free: else a large disk that was cleaned to 65 %
    would wait for ever. An unknown disk never stops.
    """
    if disk is None:
        return False
    if (
        (disk.share * 100 > rules.stop_percent and disk.free < rules.min_free_bytes)
        or (1 - disk.share) * 100 < rules.floor_percent
        or disk.free < rules.floor_bytes
    ):
        return True
    relaxed = disk.share * 100 <= rules.resume_percent or disk.free >= 2 * rules.min_free_bytes
    return stopped and not relaxed


def taken(peer: Candidate) -> tuple[str, ...] | None:
    """Return the kinds that its settings let a peer be given; None: they do not say.

    A coordinator that wants a kind in so many words takes it too.
    """
    return peer.want if peer.role == "coordinator" and peer.receive is None else peer.receive


def may_receive(peer: Candidate, kind: str, rules: DiskRules = _USUAL) -> Verdict:
    """Judge a peer by itself. What its card refuses is believed, and so is what it does not refuse.

    `rules` are for ourselves: they stand in our settings, and only what follows from them is told.
    """
    if peer.refuses is not None:
        code = peer.refuses.get(kind)
        if code is None:
            return YES
        return No(code, f"{peer.name}: {CODES.get(code, 'it refuses this kind of data')}")
    takes = taken(peer)
    if peer.role == "coordinator" and (takes is None or kind not in takes):
        return No("coordinator", f"{peer.name} is a coordinator and its `receive:` does not name {kind}")
    if kind in peer.excluded:
        return No("excluded", f"{peer.name} is excluded from {kind}")
    if peer.state != "ready":
        return No("status", f"{peer.name} is {peer.state}, not ready")
    if takes is not None and kind not in takes:
        return No("kind", f"`receive:` of {peer.name} does not name {kind}")
    return _disk_allows(peer, kind, rules)


def _disk_allows(peer: Candidate, kind: str, rules: DiskRules) -> Verdict:
    disk = peer.disk
    if disk is None:
        return YES
    if disk.free < rules.floor_bytes:
        return No(
            "disk",
            f"only {bytes_text(disk.free)} are free on the disk of {peer.name}, which receives nothing below "
            f"{bytes_text(rules.floor_bytes)}",
        )
    if not KINDS[kind].essential and peer.disk_stopped:
        return No(
            "disk",
            f"the disk of {peer.name} is {disk.share * 100:.0f} % full with {bytes_text(disk.free)} free; "
            f"it receives again at {rules.resume_percent:g} %",
        )
    return YES


def may_push(sender: Candidate, receiver: Candidate, kind: str) -> Verdict:
    """Judge whether `sender` should push this kind to `receiver`: what it may receive, from us."""
    verdict = may_receive(receiver, kind)
    if verdict and sender.storage_group is not None and sender.storage_group == receiver.storage_group:
        return No(
            "storage_group",
            f"{receiver.name} reads the disk of {sender.name} (storage group {sender.storage_group})",
        )
    return verdict


def refusals(me: Candidate, kinds: Iterable[str], rules: DiskRules) -> Mapping[str, str]:
    """Return kind -> code of what we refuse, as our card tells it."""
    verdicts = ((kind, may_receive(me, kind, rules)) for kind in kinds)
    return {kind: verdict.code for kind, verdict in verdicts if isinstance(verdict, No)}
