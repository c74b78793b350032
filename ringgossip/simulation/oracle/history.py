"""The promise of the history, which needs no pattern of names.

With room to spare, each version of a shared folder that a holder has had stays available, unless its user
ended it. No story lasts a week.
"""

from ringgossip.content.record import Record
from ringgossip.simulation.oracle.ledger import Cause, Ledger, matching
from ringgossip.simulation.oracle.safety import Oracle, Violation, label


def require_history(oracle: Oracle, name: str, record: Record) -> None:
    """Judge a machine that deletes the file of a version."""
    here = oracle.machines[name]
    needs_room = here.is_short_of_room or here.limits_history or record.kind in here.keeps
    if needs_room or oracle.collecting.get(name) or record.origin == name or record.kind not in here.takes:
        return
    others = (copy for copy in (*here.held, *here.trash) if copy != record)
    if _is_promised(oracle.ledger, record) and not any(copy.root == record.root for copy in others):
        raise Violation("nothing_lost", "a version did not stay in the history", f"{name}: {label(record)}")


def _is_promised(ledger: Ledger, record: Record) -> bool:
    """Return whether a shared folder wrote this version and all later ones, and its user has ended none."""
    versions = [ledger.version_of[later] for later in ledger.since(record) if not later.withdrawn]
    if record.kind not in ("models", "npz") or not all(version.asked.is_shared for version in versions):
        return False
    if any(rule.versions or rule.newest for rule in matching(ledger.rules[record.origin], record.key)):
        return False  # The user has chosen how much stays.
    return not ledger.may_be_aged(record) and not ledger.is_withdrawn(record, Cause.USER, Cause.RENAMED)
