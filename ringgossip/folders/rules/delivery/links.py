"""When a version may be delivered as a symlink to its replica, instead of a copy."""

from collections.abc import Collection

from ringgossip.config.settings import DeliverRule
from ringgossip.content.old_records import is_unmarked_link
from ringgossip.content.pointers import IS_SYMLINK
from ringgossip.content.record import Record
from ringgossip.content.shards import index_of
from ringgossip.protocol.peer.queries import Queries


def may_link(rule: DeliverRule, mirrored: bool = False) -> bool:
    """Return whether a rule delivers symlinks to the node's replicas instead of copies.

    An inbox never does: a link that the program has moved away would follow later versions. Nor does a folder
    that is also `mirrored`: its program deletes old checkpoints, and `rmtree` refuses a link.
    """
    return rule.links and not (rule.once or mirrored)


def kinds_of_copies(rules: Collection[DeliverRule]) -> set[str]:
    """Return the kinds that these rules deliver only as copies.

    A user protects `checkpoints/` with mode 700. Other accounts then must not find the models among the
    replicas. They need replicas only to follow symlinks.
    """
    return {rule.kind for rule in rules} - {rule.kind for rule in rules if may_link(rule)}


def link_would_run_ahead(record: Record) -> bool:
    """Return whether a link to a file of a save would show the next save before the rest of that is here.

    A reader would then load the next `model.pt` with the old optimizer state. A link to a folder is safe,
    because each version of a folder has a path of its own.
    """
    # Expect the next save to reuse this name if it has had an earlier version, or is a shard or its
    # index. `attrs.since` is the sequence of the name's last withdrawal or expiry, or 0.
    is_overwritten = record.sequence > record.attrs.since + 1 or index_of(record.name) is not None
    return is_overwritten and not record.is_folder


def stays_a_link(query: Queries, record: Record, rule: DeliverRule) -> bool:
    """Return whether to deliver a folder as a symlink because it was one on its author's machine.

    A trainer that resumes here will move its `last` with `ln -sfn`, which cannot replace a real folder.
    """
    demands_copies = rule.once or rule.link is False  # `link` is None unless the user has set it.
    if demands_copies:
        return False
    if any(limit.kind == record.kind for limit in query.rule_settings().keep):
        return False  # `keep:` may evict the replica, and the link would dangle.
    return record.is_folder and (IS_SYMLINK in record.metadata or is_unmarked_link(record, query.listed))
