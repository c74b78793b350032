"""Whether a record states the terms that its user asked for.

Other checks read a record's expiry time, its pin and its mark of `offload`. So each is compared with the
story when it is signed. Otherwise an author could excuse any deletion by signing a lifetime of one second.
"""

from ringgossip.content.record import Record
from ringgossip.simulation.oracle.ledger import Asked, Cause, Machine, matching
from ringgossip.simulation.oracle.safety import Oracle, Violation, label


def require_terms(oracle: Oracle, record: Record, asked: Asked) -> None:
    """Judge a version that has just entered the ledger."""
    ledger, attrs = oracle.ledger, record.attrs
    named = ledger.named(record.key)  # A rollback inherits terms, also from another author.
    rules = [rule for version in named for rule in matching(ledger.rules[version.key.origin], record.key)]
    sources = (
        version for version in named if version.root == record.root or "rollback_of" in record.metadata
    )
    lifetimes = {version.asked.lifetime for version in sources} | {rule.seconds for rule in rules}
    if attrs.lifetime and attrs.lifetime not in lifetimes:
        raise Violation("nothing_lost", "a version has a lifetime that no user gave", label(record))
    was_offloaded = any(version.asked.offloads for version in named)  # Such a name is spared.
    if not (attrs.lifetime or was_offloaded) and _needs_lifetime(
        oracle.machines[record.origin], record, asked
    ):
        raise Violation("space_returns", "a version lacks its lifetime", label(record))
    if attrs.pinned and record.key not in oracle.ever_pinned:
        raise Violation("space_returns", "a version has a pin that no user set", label(record))
    if attrs.offloaded and not was_offloaded:
        raise Violation("space_returns", "a version is marked although no user offloaded it", label(record))


def _needs_lifetime(author: Machine, record: Record, asked: Asked) -> bool:
    has_rule = any(rule.seconds for rule in matching(author.retention, record.key) if rule in asked.rules)
    return asked.cause is Cause.USER and (has_rule or asked.lifetime > 0)
