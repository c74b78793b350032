"""Claims: the reasons for which this node holds a copy, and the one table of what may override them.

A pinned model expires. A removal goes ahead only if `OVERRIDES` lets its cause override every claim on the
copy. No row lets `Cause.EXPIRED` override `Claim.PINNED`, so this model stays. Likewise, a new claim blocks
every removal until a row names it, and a new cause removes nothing that is claimed.

`removal/claim_finder.py` finds the claims on a copy. `removal/removal_conditions.py` checks that the cause is
true: that the artifact has expired, or that enough other nodes have pledged their copies.
"""

from enum import Flag, auto
from typing import Final, NamedTuple

from ringgossip.protocol.core import Cause


class Claim(Flag):
    """A set of reasons to keep a copy. `TEXTS` says what each means. It iterates in this order."""

    NONE = 0

    # Promises to a user or to another node.
    PINNED = auto()
    REVOKED_GAMES = auto()
    OTHERS_GAMES = auto()  # a retired node's extract
    OFFLOADED = auto()
    RENAMED = auto()
    LAST_OF_SERIES = auto()
    SIDECARS = auto()
    PLEDGED = auto()

    # Work in progress.
    PULLED = auto()
    LEASED = auto()
    UNDELIVERED = auto()
    UNCOLLECTED = auto()  # The *collector* merges the games of all databases into one.
    UNCOMPARED = auto()
    EARLIER_ARRIVING = auto()

    # The copy's position among the versions of its artifact.
    SET_ASIDE = auto()  # It was deleted from a mirror.
    UNDO = auto()
    # One of the last N versions under `versions: N`. This is not the manual's "history", which consists of
    # `UNDO`, `SET_ASIDE` and the unclaimed versions in `history/trash.py`.
    LAST_VERSIONS = auto()
    PREDECESSOR = auto()
    ONLY_ONE_LEFT = auto()
    NEWEST = auto()


TEXTS: Final = {
    Claim.PINNED: "it is pinned here",
    Claim.REVOKED_GAMES: "`revoke` kept these games as this node's own; `withdraw` those first",
    Claim.OTHERS_GAMES: "it has the deleted games of another node's database, which is still listed",
    Claim.OFFLOADED: "it was offloaded, and has not ended itself",
    Claim.RENAMED: "its file was renamed, and `versions` keeps the history",
    Claim.LAST_OF_SERIES: "it is the newest checkpoint of its series on this node",
    Claim.SIDECARS: "the file of these sidecars is still here",
    Claim.PLEDGED: "another node relies on this copy for a few minutes",
    Claim.PULLED: "it is being sent to another node or the bucket, read for an extract, or signed again",
    Claim.LEASED: "a program requested this very version in the last minutes",
    Claim.UNDELIVERED: "`deliver:` still needs it",
    Claim.UNCOLLECTED: "the collector has yet to read it",
    Claim.UNCOMPARED: "its predecessor has yet to be compared with it",
    Claim.EARLIER_ARRIVING: "more earlier versions of it are arriving",
    Claim.SET_ASIDE: "it is set aside, so that `rollback` can undo its deletion",
    Claim.UNDO: "`rollback` can bring it back",
    Claim.LAST_VERSIONS: "it is one of the last versions, which its author asks to keep",
    Claim.PREDECESSOR: "its successor may lack some of its data",
    Claim.ONLY_ONE_LEFT: "the newer version here was damaged or lost",
    Claim.NEWEST: "it is the newest version here",
}


class Exemption(NamedTuple):
    """Each of `causes` may remove a copy despite `claims`. `scenario` says when that is needed and safe."""

    causes: tuple[Cause, ...]
    claims: Claim
    scenario: str


_KEPT_VERSION: Final = Claim.NEWEST | Claim.LAST_VERSIONS | Claim.PREDECESSOR
_ANY_VERSION: Final = _KEPT_VERSION | Claim.UNDO | Claim.ONLY_ONE_LEFT

OVERRIDES: Final = (
    # --- The artifact has ended. `GC` and `FORCED_GC` are the commands `gc` and `gc --force`. `OUTLIVED` is
    # the expiry of one earlier file of a name that is still listed.
    Exemption(
        (Cause.EXPIRED, Cause.GC, Cause.FORCED_GC),
        _ANY_VERSION,
        "The artifact has ended, so none of its versions is needed to go back to.",
    ),
    Exemption(
        (Cause.OUTLIVED,),
        Claim.PREDECESSOR,
        "A log of games is rotated every hour under one name. The name never expires, so each earlier file "
        "must go once it is older than the lifetime.",
    ),
    Exemption(
        (Cause.EXPIRED, Cause.OUTLIVED),
        Claim.PLEDGED,
        "The node that relies on our copy has the same signed lifetime, and no longer needs the data either.",
    ),
    Exemption(
        (Cause.EXPIRED,),
        Claim.LEASED,
        "`rollback` fetches a checkpoint that a mirror has ended. The expiry only sets it aside, so that it "
        "is not delivered again. Any other expiry is what the author asked for.",
    ),
    Exemption(
        (Cause.GC, Cause.FORCED_GC),
        Claim.SET_ASIDE,
        "The user wants the space of deleted checkpoints now, and not in a week.",
    ),
    Exemption(
        (Cause.FORCED_GC,),
        Claim.OFFLOADED | Claim.RENAMED | Claim.LAST_OF_SERIES | Claim.SIDECARS,
        "These stay after their name has ended. Without `--force`, nothing would ever free their space.",
    ),
    Exemption(
        (Cause.FORCED_GC,),
        Claim.PLEDGED
        | Claim.PULLED
        | Claim.LEASED
        | Claim.UNDELIVERED
        | Claim.UNCOLLECTED
        | Claim.EARLIER_ARRIVING,
        "The disk is full, and the user wants ended data gone now, even its last copy.",
    ),
    # --- Other nodes keep the data. `required_copies.py` says how many must pledge it. `KEEP` is an eviction
    # by the `keep:` limits. A copy held only for others goes if it is `SURPLUS`, or the disk has `NO_ROOM`.
    Exemption(
        (Cause.KEEP, Cause.SURPLUS, Cause.NO_ROOM),
        _KEPT_VERSION | Claim.OFFLOADED,
        "This node is to hold less. Others have pledged this very version, or a later one with its data.",
    ),
    Exemption(
        (Cause.KEEP, Cause.NO_ROOM),
        Claim.OTHERS_GAMES,
        "A retired node's extract fills a small disk. It goes like listed data: only with pledges.",
    ),
    Exemption(
        (Cause.KEEP, Cause.NO_ROOM),
        Claim.LAST_OF_SERIES | Claim.SET_ASIDE | Claim.RENAMED,
        "The author has ended the name, and this node needs the room, perhaps for the next checkpoint.",
    ),
    Exemption(
        (Cause.KEEP, Cause.SURPLUS, Cause.SOURCE_DELETED),
        Claim.UNCOMPARED,
        "A disk with room makes no extracts, so the comparison would never come.",
    ),
    # --- The user has deleted the file that this node published.
    Exemption(
        (Cause.SOURCE_DELETED,),
        _KEPT_VERSION | Claim.OFFLOADED | Claim.RENAMED,
        "The user expects the space back, and other nodes have pledged the version.",
    ),
    Exemption(
        (Cause.SOURCE_DELETED,),
        Claim.PINNED,
        "A trainer pins its best model and deletes the file. The pin is signed, so the holders keep it.",
    ),
    Exemption(
        (Cause.ROTATED,),
        Claim.NEWEST | Claim.PULLED,
        "A trainer saves faster than its link sends. The checkpoints that it has deleted must not fill its "
        "disk, even if a slow node is still downloading one.",
    ),
    # --- Another version here takes its place.
    Exemption(
        (Cause.SUPERSEDED,),
        Claim.PINNED | Claim.PLEDGED | Claim.UNCOLLECTED | Claim.UNDELIVERED,
        "A database has a new version every few seconds. The promise passes to the successor, which has all "
        "its data.",
    ),
    Exemption(
        (Cause.SUPERSEDED,),
        Claim.RENAMED | Claim.LAST_OF_SERIES | Claim.SIDECARS | Claim.REVOKED_GAMES | Claim.OTHERS_GAMES,
        "The name ends while a node downloads a superseded version. What outlasts that is the successor.",
    ),
    Exemption(
        (Cause.SUPERSEDED, Cause.UNDO_OVER),
        Claim.OFFLOADED,
        "A program fetched an offloaded version only to read it. Its holders keep it as a predecessor.",
    ),
    Exemption(
        (Cause.REDUNDANT,),
        Claim.PREDECESSOR | Claim.UNCOLLECTED,
        "A comparison has found all its rows in other versions here, or in an extract. The collector reads "
        "those.",
    ),
    # --- A version that was kept for `rollback` is a week old, or its disk space is needed.
    Exemption(
        (Cause.UNDO_OVER,),
        Claim.UNDO | Claim.RENAMED,
        "The previous version of a model was only a precaution, also if the file has been renamed since.",
    ),
    Exemption(
        (Cause.UNDO_OVER,),
        Claim.SET_ASIDE | Claim.NEWEST | Claim.LAST_OF_SERIES,
        "A deleted checkpoint had a successor here when it was set aside, even if `keep:` has evicted that.",
    ),
)

# These claims need the version in a file of its own that does not change. So they also forbid an update in
# place and an overlay, which remove no version but take that file away.
NEEDS_OWN_FILE: Final = Claim.PINNED | Claim.PLEDGED | Claim.LEASED


def blocking(claims: Claim, cause: Cause) -> Claim:
    """Return those of `claims` that `cause` may not override.

    A pinned artifact expires: its copy has `PINNED | NEWEST`. `Cause.EXPIRED` overrides only `NEWEST`, so the
    result is `PINNED`, and the copy stays.
    """
    return Claim(claims.value & ~_OVERRIDDEN[cause].value)


def public_name(claim: Claim) -> str:
    """Return the released word for one claim, as `explain --json` prints it."""
    if claim is Claim.LAST_VERSIONS:
        return "history"
    return str(claim.name).lower()


def claims_text(claims: Claim) -> str:
    """Return the claims as a clause for people. No code may compare it."""
    return "; ".join(TEXTS[claim] for claim in claims)


def _overridden_by_cause(rows: tuple[Exemption, ...]) -> dict[Cause, Claim]:
    """Return, for each cause, the union of the claims that the rows let it override."""
    overridden = dict.fromkeys(Cause, Claim.NONE)
    for row in rows:
        for cause in row.causes:
            overridden[cause] |= row.claims
    return overridden


_OVERRIDDEN: Final = _overridden_by_cause(OVERRIDES)
