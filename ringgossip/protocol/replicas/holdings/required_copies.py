"""How many copies of a version must exist elsewhere, and on which holders, as one table: `NEEDS`.

The answer depends on the `Purpose`. A node that stops for a reboot needs one copy on any other node. But
`offload` deletes the user's file, so it needs the configured number, on lasting nodes or in the bucket.

A copy is of the version itself, or of a later one that continues it (`content/descent.py`). Each failure
domain, such as a storage group, counts once.

The caller lists the copies. A caller that gives up data lists only nodes that are alive, not leaving, and on
another disk. A stop, a drain and the removal of a copy also wait for each holder's pledge; `offload` waits
for each holder's hash of the file. Repair deletes nothing, so it lists leaving and recently lost holders too.

Enough copies are necessary, but not sufficient: `claims.py` lists what else keeps a copy, such as a pin.
"""

from collections.abc import Collection, Hashable, Iterable
from enum import Enum, Flag, auto
from typing import Final, NamedTuple


class Holder(Flag):
    """What holds a copy. Each copy has exactly one of these; their unions are the table's entries."""

    NONE = 0
    LASTING_AUTHOR = auto()  # The author, or a node that shares its disk.
    EPHEMERAL_AUTHOR = auto()
    CONSUMER = auto()  # A lasting node that wants the data, as a trainer wants training data.
    # Any other lasting node, even a rented one. It has a backup copy.
    LASTING = auto()
    EPHEMERAL = auto()
    # The bucket, with ever stronger evidence:
    BUCKET_LISTED = auto()  # It lists the version.
    BUCKET_READABLE = auto()  # A live member has the keys to read it.
    BUCKET_AUDITED = auto()  # If this node has keys, it has just found all objects of the version.
    BUCKET_TRUSTED = auto()  # The member with the keys is this node or an enrolled one, not a token node.


AUDITED_BUCKET: Final = Holder.BUCKET_AUDITED | Holder.BUCKET_TRUSTED
READABLE_BUCKET: Final = Holder.BUCKET_READABLE | AUDITED_BUCKET
ANY_BUCKET: Final = Holder.BUCKET_LISTED | READABLE_BUCKET
LASTING_REPLICA: Final = Holder.CONSUMER | Holder.LASTING
REPLICA: Final = LASTING_REPLICA | Holder.EPHEMERAL
AUTHOR: Final = Holder.LASTING_AUTHOR | Holder.EPHEMERAL_AUTHOR
ANY_NODE: Final = REPLICA | AUTHOR
DURABLE_REPLICA: Final = LASTING_REPLICA | READABLE_BUCKET
DURABLE: Final = DURABLE_REPLICA | Holder.LASTING_AUTHOR


class Copy(NamedTuple):
    """One copy of a version."""

    domain: Hashable
    holder: Holder


class Purpose(Enum):
    """Why copies are counted."""

    STOP = auto()  # This node shuts down, as for a reboot.
    # After a drain, this node's machine may be destroyed.
    DRAIN_OWN = auto()  # The drain of a version that this node published.
    DRAIN_SMALL = auto()  # A drain in a cluster that is too small for the default number of `copies`.
    DRAIN_HELD = auto()  # The drain of a version that another node published.
    OFFLOAD = auto()  # The author deletes its file, and relies on the cluster to keep it.
    EVICTION = auto()  # A copy is removed, because it exceeds the `keep:` limits of node.yaml.
    EVICTION_OF_GAMES = auto()
    SURPLUS = auto()  # A backup copy is removed, because other nodes are chosen to hold it.
    NO_ROOM = auto()  # A backup copy is removed, because its machine needs the space.
    TRUST = auto()  # An enrolled node removes an outranked version. The caller lists only enrolled holders.
    # `gc` removes a version that is no longer listed, or an author its snapshot of a deleted log or database.
    RELEASE = auto()
    DELETED_FILE = auto()  # An author removes its copy of a finished file that the user deleted or renamed.
    # For the next two, `step-200` needs the copies before `step-100` may expire.
    EXPIRY = auto()  # A `newest` rule expires `step-100`. Also used before a renamed file's old name expires.
    ROTATION = auto()  # The trainer has deleted `step-100` from a folder whose deletions are replicated.
    REPAIR = auto()  # New copies are made of a version that has too few.


TARGET: Final = None  # in place of a number: `copies` of node.yaml, or `--copies` of `offload`


class Need(NamedTuple):
    """One row of the table: `domains` copies on `counted` holders, or a single one that is `enough_alone`."""

    domains: int | None  # a number of failure domains, or `TARGET`
    counted: Holder
    enough_alone: Holder = Holder.NONE
    durable: Holder = Holder.NONE  # If ours is a lasting node, one of these must have another copy.


NEEDS: Final = {
    # A stop has seconds, and its machine usually comes back.
    Purpose.STOP: Need(1, ANY_NODE | READABLE_BUCKET),
    # The bucket alone is enough, so that the last nodes of a cluster can leave too.
    Purpose.DRAIN_OWN: Need(TARGET, ANY_NODE | AUDITED_BUCKET, enough_alone=Holder.BUCKET_TRUSTED),
    # A node with a backup copy may be briefly rented without being marked as ephemeral, so it is not enough.
    Purpose.DRAIN_SMALL: Need(1, Holder.CONSUMER),
    # An author is responsible for its own data, so its copy is enough. Mere backup copies must be as many as
    # for `DRAIN_OWN`.
    Purpose.DRAIN_HELD: Need(
        TARGET, ANY_NODE | AUDITED_BUCKET, enough_alone=AUTHOR | Holder.CONSUMER | Holder.BUCKET_TRUSTED
    ),
    # The user's file is deleted afterwards.
    Purpose.OFFLOAD: Need(TARGET, LASTING_REPLICA | Holder.BUCKET_TRUSTED),
    # With fewer, repair would bring the copy back.
    Purpose.EVICTION: Need(TARGET, REPLICA, durable=DURABLE),
    # A player's clean-up may delete its file at any time, and players are replaced without a drain.
    Purpose.EVICTION_OF_GAMES: Need(TARGET, REPLICA, durable=DURABLE_REPLICA),
    # Nothing forces this removal, so it must leave the version no less safe.
    Purpose.SURPLUS: Need(TARGET, LASTING_REPLICA),
    # Other backup holders may be as short of space, or rented as briefly, as we are.
    Purpose.NO_ROOM: Need(TARGET, REPLICA, enough_alone=Holder.CONSUMER, durable=DURABLE),
    Purpose.TRUST: Need(1, REPLICA | Holder.BUCKET_TRUSTED),
    Purpose.RELEASE: Need(1, ANY_NODE, durable=DURABLE),
    # The user expects the space back. One copy is needed to fetch the file again after a mistaken deletion.
    Purpose.DELETED_FILE: Need(1, ANY_NODE | READABLE_BUCKET),
    # The newer checkpoint must survive the loss of its author, and of one spot instance.
    Purpose.EXPIRY: Need(2, REPLICA, enough_alone=LASTING_REPLICA | READABLE_BUCKET),
    # Each holder keeps its last checkpoint until it has a newer one, so even one spot instance will do.
    Purpose.ROTATION: Need(1, REPLICA | READABLE_BUCKET),
    Purpose.REPAIR: Need(TARGET, REPLICA | ANY_BUCKET),
}


class Shortfall(Enum):
    """What a version's copies lack for a purpose."""

    NONE = auto()
    TOO_FEW = auto()
    ONLY_EPHEMERAL = auto()


def useful_domains(purpose: Purpose, copies: Iterable[Copy]) -> set[Hashable]:
    """Return the failure domains whose copies are of any use for a purpose."""
    need = NEEDS[purpose]
    useful = need.counted | need.enough_alone
    return {copy.domain for copy in copies if copy.holder & useful}


def shortfall(
    purpose: Purpose, copies: Collection[Copy], *, target: int = 1, is_ephemeral: bool = False
) -> Shortfall:
    """Return what `copies` lack to meet the row of `NEEDS` for `purpose`; `Shortfall.NONE` if nothing.

    `target` is the value of `TARGET`, and `is_ephemeral` describes this node.

    A lasting node wants to evict its copy under `copies: 2`. With one other replica the result is `TOO_FEW`.
    With two on spot instances, and no durable copy, it is `ONLY_EPHEMERAL`.
    """
    need = NEEDS[purpose]
    if any(copy.holder & need.enough_alone for copy in copies):
        return Shortfall.NONE
    needed_domains = need.domains
    if needed_domains is None:  # The row says `TARGET`.
        needed_domains = max(1, target)  # Even with `copies: 0`, the last copy stays.
    if len(useful_domains(purpose, copies)) < needed_domains:
        return Shortfall.TOO_FEW
    needs_durable = bool(need.durable) and not is_ephemeral
    if needs_durable and not any(copy.holder & need.durable for copy in copies):
        return Shortfall.ONLY_EPHEMERAL
    return Shortfall.NONE


def are_enough(purpose: Purpose, copies: Collection[Copy], *, target: int = 1) -> bool:
    """Return whether there is no `shortfall`."""
    return shortfall(purpose, copies, target=target) is Shortfall.NONE
