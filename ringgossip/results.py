"""The result types of the API. Every entry point returns these; they are copies, never live state.

Programs and scripts rely on their JSON, so keys may be added but never renamed. The client imports this
module, so keep its imports cheap.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from ringgossip._base.result_types import HasJson, Result
from ringgossip.identity import Address, PeerId

if TYPE_CHECKING:
    from ringgossip.identity.member import MemberMetadata

# --- tuples ---------------------------------------------------------------------------------------

_ATTRIBUTES = ("lost", "fallback", "warning")
_OF_A_CHECKPOINT = ("step", "identity")


class _ArtifactFields(NamedTuple):
    kind: str
    origin: str
    name: str
    sequence: int
    size: int
    root: str
    metadata: Mapping[str, Any]
    path: str | None
    complete: bool
    holders: tuple[str, ...]
    unlisted: str = ""  # why it is hidden from default listings, such as withdrawn, retired or not_permitted
    via: str = ""  # the member whose copy we read from a shared disk; we then hold no copy ourselves
    newer_by: str = ""  # the node that published this name later; `wait_for` returns that node's version


class Artifact(_ArtifactFields, HasJson):
    """An artifact as this peer knows it. `root` is in hex; `path` is None unless it is readable locally."""

    # Programs unpack the tuple, so its length is fixed: later additions are attributes only.
    lost = False  # True if no live member holds any version of this artifact.
    fallback = 0  # The number of the older version that is used while no live member holds this one.
    warning = ""  # from `wait_for`: why this is not the newest version
    identity = ""  # from `wait_for_checkpoint`: a hash of the checkpoint's weights and configuration
    step: int | None = None  # likewise: the number in its path

    def noted(self, **attributes: object) -> Self:
        """Set attributes that are not part of the tuple, and return the artifact."""
        vars(self).update(attributes)
        return self

    @classmethod
    def read(cls, data: Mapping[str, Any]) -> Artifact:
        """Build an artifact from the output of `as_dict`, ignoring keys that a newer peer adds."""
        known = {**data, "holders": tuple(data["holders"])}
        artifact = cls(**{field: known[field] for field in cls._fields if field in known})
        return artifact.noted(**{name: data[name] for name in _ATTRIBUTES + _OF_A_CHECKPOINT if name in data})

    @property
    def text(self) -> str:
        """The artifact's key as text: `kind/origin/name`."""
        return f"{self.kind}/{self.origin}/{self.name}"

    def as_dict(self) -> dict[str, Any]:
        """Return the artifact as JSON-compatible data."""
        fields = {**self._asdict(), "metadata": dict(self.metadata), "holders": list(self.holders)}
        attributes = _ATTRIBUTES + _OF_A_CHECKPOINT if self.identity else _ATTRIBUTES
        return fields | {name: getattr(self, name) for name in attributes}

    def matches(self, filters: Mapping[str, object]) -> bool:
        """Return whether the artifact passes all `filters`: fields, or conditions on metadata.

        None matches anything. A folder's name may be given without its trailing `/`. Conditions under the
        key `metadata` may also have the name of a field.
        """
        from ringgossip.filters import meets

        conditions: dict[str, object] = {}
        for key, value in filters.items():
            if value is None:
                continue
            if key in ("origin", "name", "sequence", "complete"):
                if getattr(self, key) != value and not (key == "name" and self.name == f"{value}/"):
                    return False
            elif key == "metadata" and isinstance(value, Mapping):
                if not meets(self.name, self.metadata, value):
                    return False
            else:
                conditions[key] = value
        return meets(self.name, self.metadata, conditions)


if TYPE_CHECKING:

    class LocalArtifact(Artifact):
        """An artifact that can be read on this node."""

        path: str

else:
    LocalArtifact = Artifact  # so that `type`, `repr` and pickles stay as released


class _VersionFields(NamedTuple):
    origin: str
    sequence: int
    published_at: float | None  # Unix seconds
    size: int
    holders: tuple[str, ...]


class Version(_VersionFields, HasJson):
    """One version of a name that living members hold; `published_at` is None if its record has no time."""

    # Programs unpack the tuple, so its length is fixed: later additions are attributes only.
    name = ""
    ended_at: float | None = None  # when it was overwritten or ended, in Unix seconds, if that is known

    def noted(self, *, name: str, ended_at: float | None) -> Self:
        """Set the attributes that are not part of the tuple, and return the version."""
        vars(self).update(name=name, ended_at=ended_at)
        return self

    @classmethod
    def read(cls, data: Mapping[str, Any]) -> Version:
        """Return a version from its `as_dict`; keys that a newer peer adds are ignored."""
        known = {**data, "holders": tuple(data["holders"])}
        version = cls(*(known[field] for field in cls._fields))
        return version.noted(name=data.get("name", ""), ended_at=data.get("ended_at"))

    def as_dict(self) -> dict[str, Any]:
        """Return the version as JSON-compatible data."""
        return {**self._asdict(), "holders": list(self.holders), "name": self.name, "ended_at": self.ended_at}


class _ReceiptFields(NamedTuple):
    artifact: Artifact
    copies: int
    wanted: int
    holders: tuple[str, ...]
    missing: tuple[str, ...]
    unchanged: bool = False
    warnings: tuple[str, ...] = ()
    snapshot_seconds: float = 0.0  # time spent reading a live database; not sent to other processes


class Receipt(_ReceiptFields, HasJson):
    """The replication status of a published version.

    `holders` have confirmed a verified, fsynced copy; `missing` have not. `copies` counts the holders,
    excluding this peer, and `wanted` is the requested count. `unchanged` means that this exact version was
    already published.
    """

    # Programs unpack the tuple, so these are attributes only. They are None unless `rollback` made it.
    restored: tuple[str, ...] | None = None  # the names that got an earlier content
    resume_from: str | None = None  # the path of the model for a trainer, if this peer has all of it

    def noted(self, *, restored: tuple[str, ...], resume_from: str | None) -> Self:
        """Set the attributes that are not part of the tuple, and return the receipt."""
        vars(self).update(restored=restored, resume_from=resume_from)
        return self

    @classmethod
    def read(cls, data: Mapping[str, Any]) -> Receipt:
        """Build a receipt from the output of `as_dict`."""
        artifact, row = Artifact.read(data["artifact"]), data["receipt"]
        holders, missing, warnings = (tuple(row[key]) for key in ("holders", "missing", "warnings"))
        receipt = cls(artifact, row["copies"], row["wanted"], holders, missing, row["unchanged"], warnings)
        if "restored" not in data:
            return receipt
        return receipt.noted(restored=tuple(data["restored"]), resume_from=data["resume_from"])

    @property
    def fulfilled(self) -> bool:
        """Whether the requested number of copies exists."""
        return self.copies >= self.wanted

    def as_dict(self) -> dict[str, Any]:
        """Return the receipt as `ringgossip publish --json` or `rollback --json` prints it."""
        published = {
            "artifact": self.artifact.as_dict(),
            "receipt": {
                "copies": self.copies,
                "wanted": self.wanted,
                "holders": list(self.holders),
                "missing": list(self.missing),
                "unchanged": self.unchanged,
                "warnings": list(self.warnings),
            },
        }
        if self.restored is None:
            return published
        return published | {"restored": list(self.restored), "resume_from": self.resume_from}


class CommitReceipt(NamedTuple):
    """What `commit` has sent. The last six fields are those of a `Receipt`, and count whole saves."""

    folder: str
    files: tuple[str, ...]  # the new and changed names
    deleted: tuple[str, ...]
    size: int
    copies: int
    wanted: int
    holders: tuple[str, ...]
    missing: tuple[str, ...]
    unchanged: bool
    warnings: tuple[str, ...]

    @classmethod
    def read(cls, data: Mapping[str, Any]) -> CommitReceipt:
        """Build a receipt from the output of `as_dict`."""
        values = map({**data["commit"], **data["receipt"]}.__getitem__, cls._fields)
        return cls._make(tuple(value) if isinstance(value, list) else value for value in values)

    @property
    def fulfilled(self) -> bool:
        """Whether the requested number of copies exists."""
        return self.copies >= self.wanted

    def as_dict(self) -> dict[str, Any]:
        """Return the receipt as `ringgossip commit --json` prints it."""
        receipt = {
            key: list(value) if isinstance(value, tuple) else value for key, value in self._asdict().items()
        }
        return {
            "commit": {key: receipt.pop(key) for key in ("folder", "files", "deleted", "size")},
            "receipt": receipt,
        }


# --- dicts with attributes ------------------------------------------------------------------------


class GoneNode(Result):
    """A node that has listed artifacts, and that the peer has seen absent for `seconds`.

    `generation` is the latest enrollment that signed them. `spared` says why `retire --gone-for` skips it.
    """

    name: str
    generation: int
    seconds: float
    spared: str


class Extended(Result):
    """The result of `extend`: a token's name, and its end in Unix seconds.

    `too_old` names the members whose release knows no extensions.
    """

    token: str
    not_after: int
    too_old: list[str]


class Retired(Result):
    """The result of `retire`: a node's name, and the generation up to which it is retired."""

    node: str
    generation: int


class InboxItem(Result):
    """An item in this node's inbox. Take it by deleting `path`, or by moving it out of the inbox.

    `path` is absolute: a file, or a folder that was renamed into the outbox of `node`. Times are in Unix
    seconds: `written_at` is the modification time on that node, and `arrived_at` is by this node's clock.
    """

    path: str
    node: str
    written_at: float
    arrived_at: float


class TransferView(Result, keys={"sources": "from"}):
    """A transfer in progress. Sizes are in bytes; `seconds` runs from its start to its last progress.

    `received` counts the bytes sent over the network, and `spared` the bytes saved by compression.
    `seconds_left` is None while the transfer is stalled.
    """

    artifact: str
    sequence: int
    phase: str
    sources: tuple[str, ...]
    done: int
    total: int
    bytes_per_second: float
    seconds: float
    received: int = 0
    spared: int = 0
    seconds_left: float | None = None


class WaitingView(Result):
    """A wanted artifact that is not downloading, and why. `seconds` until the next retry, if one is set."""

    artifact: str
    sequence: int
    size: int
    reason: str
    seconds: float | None


class UploadView(Result):
    """The artifacts being uploaded to one node, and their combined rate."""

    to: str
    artifacts: tuple[str, ...]
    bytes_per_second: float


class Explanation(Result):
    """Why a node does or does not get an artifact: `code` for scripts, `sentence` for people.

    Codes if it is wanted: `role`, `holder`, `asked`, `origin`. Codes if it is not: `coordinator`, `excluded`,
    `status`, `kind`, `disk`, `storage_group`, `not_wanted`, `withdrawn`, `retired`, `not_permitted`, and
    `evicted`, which only the node itself can report.
    """

    artifact: str
    node: str
    code: str
    wanted: bool
    held: bool
    holders: tuple[str, ...]
    copies_wanted: int
    plan: str  # the distribution strategy, if this node is the origin
    weight: float  # the node's weight as a sync partner and as a requester
    urgency: float | None  # weight in the download queue; None if the node has it or does not need it
    limit: float | None  # bandwidth limit between us and that node, in bytes per second
    # What blocks the transfer, or empty. `breaker`: the circuit breakers of all holders are open; `absent`:
    # all holders are gone; `budget`: our send budget is used up.
    hindrance: str
    sentence: str
    # Why the node keeps its newest copy, such as `pinned` or `pledged`. Only the node itself can report this.
    claims: tuple[str, ...] = ()


class Member(Result):
    """A snapshot of one member. `boot` rises with each restart, and `incarnation` with each refutation.

    In the JSON, `peer` is `id` and the fields of `facts` are at the top level. Its key `breakers` maps each
    failing route to that member to the state of its circuit breaker. `long_gone` says that it died or left
    over an hour ago.
    """

    _fields = ("peer", "name", "state", "boot", "incarnation", "facts")
    name: str
    state: str  # alive, suspect, dead, left
    boot: int
    incarnation: int

    def __init__(
        self, peer: PeerId, name: str, state: str, boot: int, incarnation: int, facts: "MemberMetadata"
    ) -> None:
        from ringgossip.filters import filters_of

        self.update(
            name=name,
            state=state,
            role=facts.role,
            addresses=[str(address) for address in facts.addresses],
            ephemeral=facts.ephemeral,
            provider=facts.provider,
            storage_group=facts.storage_group,
            zone=facts.zone,
            disk_used=facts.disk_used,
            disk_free=facts.disk_free,
            refuses=dict(facts.refuses),
            wants=None if facts.wants is None else list(facts.wants),
            want_filters=[each.as_dict() for each in filters_of(facts.abilities)],
            status=facts.state,
            training=facts.training,
            software=facts.software,
            id=peer.hex(),
            boot=boot,
            incarnation=incarnation,
            patience=facts.patience,
            abilities=sorted(facts.abilities),
            host=facts.host,
            breakers={},
            long_gone=False,
        )

    @property
    def peer(self) -> PeerId:
        """The member's id."""
        return PeerId(bytes.fromhex(self["id"]))

    @property
    def facts(self) -> "MemberMetadata":
        """The member's node metadata."""
        from ringgossip.identity.member import MemberMetadata

        fields = {name: self[name] for name in MemberMetadata.__match_args__ if name in self}
        converted: dict[str, Any] = {
            "addresses": tuple(map(Address.parse, self["addresses"])),
            "state": self["status"],
            "refuses": tuple(self["refuses"].items()),
            "wants": None if self["wants"] is None else tuple(self["wants"]),
            "abilities": frozenset(self.get("abilities", ())),
        }
        return MemberMetadata(**fields | converted)


class BreakerShape(Result):
    """A route's circuit breaker: closed (with failures), open or half_open. `seconds` until the retry."""

    peer: str
    route: str
    state: str
    failures: int
    seconds: float
    reason: str


class Health(Result):
    """The result of a health check. A degraded peer is still healthy. `timestamp` is in Unix seconds.

    `problems` has `code`, `severity`, `text` and `remedy` of each problem, the worst first.
    """

    healthy: bool
    status: str
    message: str
    timestamp: float
    details: dict[str, Any]
    problems: tuple[dict[str, Any], ...] = ()


class SyncResult(Result):
    """The result of a sync. `details` has `items`, one per (artifact, target), and a summary `message`."""

    success: bool
    backend_used: str
    nodes_synced: tuple[str, ...]
    bytes_transferred: int
    duration_seconds: float
    errors: tuple[str, ...]
    details: dict[str, Any]


class DrainResult(Result):
    """The result of a drain. `below` lists under-replicated artifacts, those most at risk first.

    `unpublished` lists the paths in shared folders whose changes were refused, or not published in time.
    `not_covered` names what a drain never copies: the folders of collected games and of the authority,
    secrets and other files that are left out by their names, and unlisted versions that only this node holds.
    """

    complete: bool
    copied: int
    below: tuple[dict[str, Any], ...]
    duration_seconds: float
    unpublished: tuple[str, ...] = ()
    not_covered: tuple[str, ...] = ()
