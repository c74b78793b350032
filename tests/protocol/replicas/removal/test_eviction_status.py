"""What `status` reports about copies that exceed `keep:`, and when a node scans for them, as tables."""

from dataclasses import dataclass, replace

from ringgossip.protocol.core import NEVER
from tests.helpers.facts import says
from tests.protocol.replicas.removal.holder_among_peers import LimitedHolder, rows


def remove_keep_rule(node):
    node.cores["here"].change_rules(replace(node.m.rules.settings, keep=()), node.now)


@dataclass(kw_only=True)
class Status:
    """Two scans have found an old model beyond our `keep:`. See `LimitedHolder`."""

    holders: tuple[str, ...]
    rule_removed: bool = False  # The user has then deleted `keep:`, and reloaded.
    code: str | None  # of the one problem or note
    remedy: str = ""


STATUSES = {
    "a model that is being evicted is no news": Status(holders=("trainer", "here"), code=None),
    "a keeper's extras get a note": Status(holders=("here", "trainer"), code="keep_reached", remedy="wait"),
    "the last replica needs another node that wants it": Status(
        holders=("here",), code="keep_blocked", remedy="add a node ... wants"
    ),
    "a replica beside a spot instance's needs a lasting node": Status(
        holders=("here", "spot-trainer"), code="keep_blocked", remedy="lasting node ... bucket"
    ),
    "the warning ends with the rule": Status(holders=("here",), rule_removed=True, code=None),
}


@rows(STATUSES)
def test_status_says_why_a_copy_exceeds_keep_and_what_to_do(row):
    node = LimitedHolder(row.holders)
    node.scan()
    node.scan()
    if row.rule_removed:
        remove_keep_rule(node)
    reported = node.m.eviction.problems() + node.m.eviction.notes(node.now)
    assert [problem.code for problem in reported] == ([row.code] if row.code else [])
    assert all(says(problem.remedy, row.remedy) for problem in reported)


@dataclass(kw_only=True)
class Timer:
    """A node has `keep:`, and a copy beyond it."""

    rule_removed: bool
    wakes_to_scan: bool


TIMERS = {
    "a node with `keep` scans regularly": Timer(rule_removed=False, wakes_to_scan=True),
    "one without it spends no wakeup on that": Timer(rule_removed=True, wakes_to_scan=False),
}


@rows(TIMERS)
def test_only_a_node_with_keep_wakes_up_to_scan(row):
    node = LimitedHolder(("trainer", "here"))
    if row.rule_removed:
        remove_keep_rule(node)
    assert (node.m.eviction.next_wakeup() < NEVER) == row.wakes_to_scan
