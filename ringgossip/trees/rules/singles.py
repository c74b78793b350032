"""Which files of a mirror are artifacts of their own, as far as that is known without reading them."""

from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple

from ringgossip._base.tree_names import INDEX, tree_prefix
from ringgossip.config.settings import RetentionRule, ShareFolder
from ringgossip.filters import fits, globs_of
from ringgossip.identity.certificate import allows, allows_kind
from ringgossip.protocol.peer.queries import Queries

# A save such as `step-5/` has large weights and a few small files. They all go singly, so that the folder
# appears at once.
MAX_COMPANIONS: Final = 64
# Files that are appended to, or never at rest, go singly like logs. If thousands are, they are no logs.
MAX_LOGS: Final = 1000


class Limits(NamedTuple):
    """The settings that treat some files of a kind differently from others, which a pack cannot."""

    rights: frozenset[str] = frozenset()  # of the members that may read only some names
    expiring: tuple[str, ...] = ()  # the globs of `retention:`
    is_all: bool = False

    def __bool__(self) -> bool:
        return any(self)

    def cover(self, kind: str, path: str) -> bool:
        """Return whether a file has to go singly."""
        return self.is_all or allows(tuple(self.rights), kind, path) or fits(path, self.expiring)


def limits_of(
    query: Queries, share: ShareFolder, shares: Iterable[ShareFolder], retention: Collection[RetentionRule]
) -> Limits:
    """Return the limits that apply to a mirror now."""
    kind, index = share.kind, tree_prefix(query.name, 0) + INDEX
    certificates = filter(None, (query.certificate(member.peer) for member in query.members()))
    readers = (certificate.reads for certificate in certificates if certificate.name != query.name)
    limited = (
        reads or () for reads in readers if allows_kind(reads, kind) and not allows(reads, kind, index)
    )
    has_pointers = any(entry.after and entry.folder == share.folder for entry in shares)
    return Limits(
        rights=frozenset(right for reads in limited for right in reads),
        expiring=tuple(glob for rule in retention if rule.kind == kind for glob in globs_of(rule.match)),
        is_all=has_pointers or not query.may_publish(kind, index),
    )


def single_by_name(query: Queries, kind: str, limits: Limits) -> Callable[[str], bool] | None:
    """Return a test for the new files that go singly; None if there are none.

    An inbox must get each file, even one that is deleted while the inbox is busy. A tree would skip it.
    """
    has_inbox = any(query.has_inbox(member.peer, kind) for member in query.members() if member.is_live)
    if not (limits or has_inbox):
        return None
    return lambda path: limits.cover(kind, path) or (has_inbox and query.has_inbox_for(kind, path))
