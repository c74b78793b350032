"""Check in a simulation that no node deletes a version which its history should have kept.

The guarantee: with room to spare, a node keeps each version of a shared folder that it has held, whatever its
name, unless the user has ended it. The limit of a week is not modelled, since no simulation lasts that long.

The `Oracle` knows what each simulated machine holds, and its `Ledger` what users have published and
withdrawn.
"""

from ringgossip.content.record import Record
from ringgossip.simulation.oracle.ledger import Cause, Ledger, matching
from ringgossip.simulation.oracle.safety import Oracle, Violation, label


def require_history(oracle: Oracle, name: str, record: Record) -> None:
    """Raise `Violation` if the machine `name`, which is deleting its copy of `record`, had to keep it.

    It may delete the copy if

    - it is short of room, has a `history_bytes` or `keep:` limit, or is running `gc`;
    - it is the author, or does not replicate everything of this kind;
    - it is the newest version of an outranked author, which stays listed;
    - it has the same content (`root`) as another version; or
    - the guarantee does not cover this version.
    """
    here = oracle.machines[name]
    needs_room = here.is_short_of_room or here.limits_history or record.kind in here.keeps
    if needs_room or oracle.collecting.get(name) or record.origin == name or record.kind not in here.takes:
        return
    if here.may_be_outranked(record) and here.known.get(record.key) == record:
        return
    others = (copy for copy in (*here.held, *here.trash) if copy != record)
    if _is_promised(oracle.ledger, record) and not any(copy.root == record.root for copy in others):
        raise Violation("nothing_lost", "a version did not stay in the history", f"{name}: {label(record)}")


def _is_promised(ledger: Ledger, record: Record) -> bool:
    """Return whether the guarantee covers a version.

    It covers `models` and `npz`, if this version and all later ones came from a shared folder. It does not
    apply if a retention rule limits their number, a lifetime may have passed, or the user has withdrawn or
    renamed the file.
    """
    versions = [ledger.version_of[later] for later in ledger.since(record) if not later.withdrawn]
    if record.kind not in ("models", "npz") or not all(version.asked.is_shared for version in versions):
        return False
    if any(rule.versions or rule.newest for rule in matching(ledger.rules[record.origin], record.key)):
        return False  # The user has chosen how much stays.
    return not ledger.may_be_aged(record) and not ledger.is_withdrawn(record, Cause.USER, Cause.RENAMED)
