"""Decide whether a peer may receive a kind of data: yes, or no with a reason.

The rules see a peer as a `Candidate`, built from its signed node metadata or, for this node, from
its settings. Each peer advertises which kinds it refuses and why, and the others trust that, so all peers
with the same metadata reach the same decision.

The receiver checks before it reserves space, and the sender before it pushes. A refusal is sent to the other
side as a reason code. Permanent reasons are checked before temporary ones, so that `explain` names what the
operator would have to change.

An eligible peer does not necessarily want the data: see `census.py`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import field

from ringgossip._base.disk_use import DiskUse
from ringgossip._base.frozen import frozen
from ringgossip._base.text import bytes_text
from ringgossip.config.settings import DiskRules
from ringgossip.filters import Filter
from ringgossip.identity import PeerId
from ringgossip.identity.readers import Reader
from ringgossip.kinds import KINDS


@frozen
class Candidate:
    """What the policy knows about a peer that may send, hold or receive data."""

    name: str
    peer: PeerId
    role: str = "selfplay"
    state: str = "ready"
    ephemeral: bool = False
    training: bool = False  # a training run is in progress
    priority: bool = False  # listed in `priority_nodes`
    provider: str = ""
    storage_group: str | None = None
    disk: DiskUse | None = None
    disk_stopped: bool = False  # whether a full disk blocks receiving; the last result of `disk_stops`
    receive: tuple[str, ...] | None = None  # kinds it may receive; None: the default rules apply
    # The kinds that the peer downloads automatically; None means the defaults for its role.
    want: tuple[str, ...] | None = None
    filters: tuple[Filter, ...] = ()  # the parts of other kinds that it downloads automatically
    excluded: tuple[str, ...] = ()  # kinds it is excluded from by configuration
    reader: Reader | None = None  # its read rights and our `exclude:`; None if neither restricts it
    # Refusals from its metadata, kind -> code. None: derive them from the other fields.
    refuses: Mapping[str, str] | None = field(default=None, hash=False)
    zone: str = ""
    leaving: bool = False  # It has begun a drain, and its machine may be destroyed at any time.
    enrolled: bool = True  # False if it has joined with a token
    # The kinds whose outranked versions it may not want: see `outranked_versions.py`.
    ranked_kinds: tuple[str, ...] = ()
    kinds_at_keep_limit: tuple[str, ...] = ()  # There is more of these than its `keep:` allows.
    crowded: bool = False  # It has `keep:`, and a disk so full that others should keep the older versions.

    def is_outside(self, zone: str) -> bool:
        """Return whether it is in another zone. A node without a zone is neither inside nor outside."""
        if not zone or not self.zone:
            return False
        return self.zone != zone

    @property
    def failure_domain(self) -> tuple[str, str | PeerId]:
        """The failure domain of its copies; equal for candidates that share a disk."""
        if self.storage_group is None:
            return "peer", self.peer
        return "group", self.storage_group

    @property
    def trains(self) -> bool:
        """Whether it counts as a training node."""
        return "training" in self.role or self.priority


# Descriptions of the reason codes, for refusals that arrive from a peer as a bare code.
CODES = {
    "coordinator": "a coordinator receives nothing unless its `receive:` says so",
    "excluded": "it is excluded from this kind of data",
    "no_read_right": "its certificate does not allow it to read this",
    "quota": "the origin has used up its `quota:` there",
    "unknown_kind": "it neither shares nor delivers this kind of data",
    "status": "it is not ready",
    "kind": "its `receive:` does not name this kind of data",
    "disk": "its disk is too full",
    "storage_group": "it shares a disk with a node that has the file",
    "evicted": "its `keep:` rules let it go, and nobody there asked for it since",
    "not_wanted": "nobody there asked for it, and other nodes hold enough copies",
    "no_inbox": "it has no inbox for this queue",
    "withdrawn": "its origin withdrew it",
    "expired": "it has expired",
    "retired": "the cluster's authority retired the node that published it",
    "not_permitted": "the certificate of the node that published it does not allow that",
}


@frozen
class Eligible:
    """A positive verdict; truthy."""

    def __bool__(self) -> bool:
        return True


@frozen
class Refusal:
    """A refusal; falsy. `code` is a key of `CODES` for scripts, and `sentence` is for people."""

    code: str
    sentence: str

    def __bool__(self) -> bool:
        return False


Eligibility = Eligible | Refusal
YES = Eligible()
_DEFAULT_RULES = DiskRules()
_RESUME_FACTOR = 2  # A stopped disk resumes with this multiple of `min_free_bytes` and of the inode reserve.


def disk_stops(stopped: bool, disk: DiskUse | None, rules: DiskRules) -> bool:
    """Return whether the disk blocks non-essential kinds; `stopped` is the previous result.

    Receiving stops when usage exceeds `stop_percent` and less than `min_free_bytes` is free, or when free
    space falls below either floor. It resumes at `resume_percent`, or when twice `min_free_bytes` is free:
    otherwise a large disk that was cleaned to 65 % would wait forever. An unknown disk never blocks.

    Receiving also stops within the reserve of inodes, and resumes when twice as many are free.
    """
    if disk is None:
        return False
    used_percent = disk.share * 100
    free_percent = (1 - disk.share) * 100
    if used_percent > rules.stop_percent and disk.free < rules.min_free_bytes:
        return True
    if free_percent < rules.floor_percent or disk.free < rules.floor_bytes:
        return True
    if not stopped:
        return disk.lacks_inodes()
    if disk.lacks_inodes(_RESUME_FACTOR):
        return True
    may_resume = used_percent <= rules.resume_percent or disk.free >= _RESUME_FACTOR * rules.min_free_bytes
    return not may_resume


def disk_blocks(kind: str, disk: DiskUse, stopped: bool, rules: DiskRules) -> bool:
    """Return whether the disk blocks a kind. `stopped` is the result of `disk_stops`."""
    if disk.free < rules.floor_bytes:
        return True  # This blocks even the essential kinds.
    return stopped and not KINDS[kind].essential


def receivable_kinds(peer: Candidate) -> tuple[str, ...] | None:
    """Return the kinds that a peer's settings allow it to receive, or None if unspecified.

    For a coordinator without `receive:`, the kinds of its `want:` and of its filters serve as that list.
    """
    if peer.role != "coordinator" or peer.receive is not None:
        return peer.receive
    if not peer.filters:
        return peer.want
    whole_kinds = peer.want or ()
    filtered_kinds = tuple(wanted.kind for wanted in peer.filters)
    return (*whole_kinds, *filtered_kinds)


def may_receive(peer: Candidate, kind: str, rules: DiskRules = _DEFAULT_RULES) -> Eligibility:
    """Decide whether a peer may receive a kind. Its advertised refusals, if known, are final.

    `rules` apply only to this node: disk limits are local settings, and only their outcome is advertised.
    """
    if peer.refuses is not None:
        code = peer.refuses.get(kind)
        if code is None:
            return YES
        return Refusal(code, f"{peer.name}: {CODES.get(code, 'it refuses this kind of data')}")
    allowed_kinds = receivable_kinds(peer)
    is_named = allowed_kinds is not None and kind in allowed_kinds
    if peer.role == "coordinator" and not is_named:
        return Refusal("coordinator", f"{peer.name} is a coordinator and its `receive:` does not name {kind}")
    if kind in peer.excluded:
        return Refusal("excluded", f"{peer.name} is excluded from {kind}")
    if peer.state != "ready":
        return Refusal("status", f"{peer.name} is {peer.state}, not ready")
    if allowed_kinds is not None and not is_named:
        return Refusal("kind", f"`receive:` of {peer.name} does not name {kind}")
    return _disk_verdict(peer, kind, rules)


def _disk_verdict(peer: Candidate, kind: str, rules: DiskRules) -> Eligibility:
    """Decide whether a peer's disk has room for a kind. A refusal names the limit that was reached."""
    disk = peer.disk
    if disk is None or not disk_blocks(kind, disk, peer.disk_stopped, rules):
        return YES
    if disk.free < rules.floor_bytes:
        return Refusal(
            "disk",
            f"only {bytes_text(disk.free)} are free on the disk of {peer.name}, which receives nothing below "
            f"{bytes_text(rules.floor_bytes)}",
        )
    if disk.inodes is not None and disk.lacks_inodes(_RESUME_FACTOR):
        return Refusal("disk", f"the disk of {peer.name} has too many files: {disk.inodes.text}")
    return Refusal(
        "disk",
        f"the disk of {peer.name} is {disk.share * 100:.0f} % full with {bytes_text(disk.free)} free; "
        f"it receives again at {rules.resume_percent:g} %",
    )


def may_push(sender: Candidate, receiver: Candidate, kind: str) -> Eligibility:
    """Decide whether to push a kind: `receiver` must be eligible and not share the sender's disk."""
    verdict = may_receive(receiver, kind)
    shares_disk = sender.storage_group is not None and sender.storage_group == receiver.storage_group
    if verdict and shares_disk:
        return Refusal(
            "storage_group",
            f"{receiver.name} reads the disk of {sender.name} (storage group {sender.storage_group})",
        )
    return verdict


def refusals(me: Candidate, kinds: Iterable[str], rules: DiskRules) -> Mapping[str, str]:
    """Return this node's refusals as kind -> code, to advertise in its metadata."""
    codes = {}
    for kind in kinds:
        verdict = may_receive(me, kind, rules)
        if isinstance(verdict, Refusal):
            codes[kind] = verdict.code
    return codes
