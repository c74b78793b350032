"""Abilities: short words on a member's signed card that say which newer messages it understands.

A member that lists none, or whose card is not known, is taken for one of version
0.1.0. Words that are not known here are kept and ignored: a later version may rely on
them between others.

`tokens` says that a member knows of members that joined by a token, and `joined` that it
is one of these. Whoever lacks the first takes their certificates for false ones, and
whoever tells of them for a liar: only the others hear of them, of what they publish and
of what is believed of them.

`kind:<name>` says that a member knows a kind that not every version knows. Only such
members are told of its records and compare its catalog with us.

`folders` says that a member knows versions that are whole folders. Only such members are told
of their records.

`knocks` says that a member connects to us if we ask whether others can, and echoes datagrams.

`compression` says that a member gives what differs from an older version: chunks as
zstd frames, and the changes of manifest pages.

`bridges` says that a member connects two others that have no way to each other, and takes part itself.

`leaf` says that a member takes part in bridges, but connects no two others.

`reports` says that a member answers who asks how it is doing.

`https:<port>` says that a member has an HTTPS port, at which links are accepted too.
"""

from collections.abc import Iterable

from ringgossip.content import compression
from ringgossip.kinds import FIRST_KINDS, KINDS, added_kinds

TOKENS = "tokens"
JOINED = "joined"
HEARS_KEYS = "keys"  # it takes the authority's order for a new gossip key
SHOWS_ITSELF = "sni"  # it shows that it knows the cluster before it sees a certificate
KNOCKS = "knocks"
COMPRESSION = "compression"
REFERRALS = "referred"  # told that others have a chunk, it asks them, and says so if that was in vain
REPORTS = "reports"
BRIDGES = "bridges"
LEAF = "leaf"
FOLDERS = "folders"
_KIND = "kind:"
_HTTPS = "https:"


def our_abilities(joined: bool = False, https: int | None = None) -> frozenset[str]:
    """Return what a member of this version can do, with the kinds that are registered now.

    `joined`: it is a member by a token. `https`: the number of its HTTPS port.
    """
    others = (JOINED if joined else HEARS_KEYS, REFERRALS)
    words = (TOKENS, SHOWS_ITSELF, REPORTS, KNOCKS, BRIDGES, FOLDERS, *others)
    optional: tuple[str, ...] = (COMPRESSION,) if compression.available() else ()
    optional += () if https is None else (f"{_HTTPS}{https}",)
    return frozenset((*words, *optional, *[_KIND + kind.name for kind in added_kinds()]))


def https_port(abilities: Iterable[str]) -> int | None:
    """Return the number of a member's HTTPS port; None: it has none."""
    said = (word.removeprefix(_HTTPS) for word in abilities if word.startswith(_HTTPS))
    ports = [int(text) for text in said if text.isascii() and text.isdecimal() and len(text) <= 5]
    return next((port for port in ports if 0 < port < 65536), None)


def kinds_of(abilities: Iterable[str]) -> tuple[str, ...]:
    """Return the kinds that a member with these abilities knows, in a fixed order."""
    return (*FIRST_KINDS, *sorted(word.removeprefix(_KIND) for word in abilities if word.startswith(_KIND)))


def unknown_kinds(abilities: Iterable[str]) -> dict[str, str]:
    """Return the kinds known here that such a member lacks, each with the code of that refusal."""
    if len(KINDS) == len(FIRST_KINDS):
        return {}
    known = kinds_of(abilities)
    return {kind: "unknown_kind" for kind in KINDS if kind not in known}
