"""Eligibility: which peer may receive which kind, and the reason code for each refusal."""

from typing import Any

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import DiskRules
from ringgossip.protocol.policy.receiving_rules import (
    CODES,
    Refusal,
    disk_stops,
    may_push,
    may_receive,
    refusals,
)
from tests.helpers.candidates import GB, disk, peer

KINDS = ("games", "models", "npz")
RULES = DiskRules(min_free_bytes=100 * GB, floor_bytes=2 * GB)


@pytest.mark.parametrize(
    ("facts", "refused"),
    [
        ({}, {}),
        ({"role": "coordinator"}, dict.fromkeys(KINDS, "coordinator")),
        ({"role": "coordinator", "receive": ("games",)}, dict.fromkeys(("models", "npz"), "coordinator")),
        ({"role": "coordinator", "want": ("models",)}, dict.fromkeys(("games", "npz"), "coordinator")),
        ({"receive": ("models",)}, dict.fromkeys(("games", "npz"), "kind")),
        ({"excluded": ("games",)}, {"games": "excluded"}),
        ({"excluded": KINDS}, dict.fromkeys(KINDS, "excluded")),
        *(
            ({"state": state}, dict.fromkeys(KINDS, "status"))
            for state in ("offline", "retired", "terminated", "archived", "setup", "suspended")
        ),
        ({"disk": disk(90), "disk_stopped": True}, dict.fromkeys(("games", "npz"), "disk")),
        ({"disk": DiskUse(99 * GB, 1 * GB), "disk_stopped": True}, dict.fromkeys(KINDS, "disk")),
        ({"disk": None, "disk_stopped": True}, {}),
        ({"storage_group": "nfs"}, {}),
        # A reason that needs operator action takes precedence over a temporary one.
        ({"role": "coordinator", "state": "offline", "excluded": KINDS}, dict.fromkeys(KINDS, "coordinator")),
        ({"state": "offline", "excluded": ("npz",)},
         {"games": "status", "models": "status", "npz": "excluded"}),
    ],
)  # fmt: skip
def test_refusal_reasons(facts: dict[str, Any], refused: dict[str, str]) -> None:
    assert refusals(peer("gpu-1", **facts), KINDS, RULES) == refused


def test_refusals_in_node_metadata_override_local_rules() -> None:
    other = peer("gpu-1", refuses={"games": "disk"})
    verdict = may_receive(other, "games")
    assert isinstance(verdict, Refusal)
    assert (verdict.code, verdict.sentence) == ("disk", "gpu-1: its disk is too full")
    assert may_receive(other, "models")
    assert may_receive(peer("full", disk=DiskUse(10, 0), disk_stopped=True, refuses={}), "games")


def test_unknown_reason_code_is_passed_through() -> None:
    verdict = may_receive(peer("gpu-1", refuses={"games": "eclipse"}), "games")
    assert isinstance(verdict, Refusal)
    assert verdict.code == "eclipse"


def test_no_push_within_a_storage_group() -> None:
    verdict = may_push(peer("a", storage_group="nfs"), peer("b", storage_group="nfs"), "models")
    assert isinstance(verdict, Refusal)
    assert verdict.code == "storage_group"
    assert may_push(peer("a", storage_group="nfs"), peer("b", storage_group="other"), "models")
    assert may_push(peer("a"), peer("b"), "models")  # two peers without a group do not share storage


def test_every_code_is_explained() -> None:
    assert set(CODES) >= {"coordinator", "excluded", "status", "disk", "storage_group", "kind", "not_wanted"}


# --- disk space -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("percent", "total", "stops"),
    [
        (70, 100 * GB, False),  # "> 70 %", not ">="
        (71, 100 * GB, True),
        (75, 912 * GB, False),  # a percentage-only rule once blocked a cluster for five days with 228 GB free
        (89, 1000 * GB, False),
        (91, 1000 * GB, True),
        (50, 3 * GB, True),  # under the absolute floor, however little is used
    ],
)
def test_disk_stop_depends_on_percent_used_and_free_bytes(percent: float, total: int, stops: bool) -> None:
    assert disk_stops(False, disk(percent, total), RULES) is stops


def test_stopped_disk_resumes_at_sixty_percent() -> None:
    stopped, seen = False, []
    for percent in (69, 71, 69, 65, 61, 60, 65, 70, 71):
        stopped = disk_stops(stopped, disk(percent, 100 * GB), RULES)
        seen.append(stopped)
    assert seen == [False, True, True, True, True, False, False, False, True]


def test_large_disk_resumes_above_sixty_percent() -> None:
    assert disk_stops(True, disk(75, 2000 * GB), RULES) is False
    # 150 GB free: still under twice `min_free_bytes`
    assert disk_stops(True, disk(85, 1000 * GB), RULES) is True


def test_percent_floor_alone_stops_the_disk() -> None:
    rules = DiskRules(floor_percent=15)
    assert disk_stops(False, disk(84, 2000 * GB), rules) is False
    assert disk_stops(False, disk(86, 2000 * GB), rules) is True


def test_an_unknown_disk_is_allowed() -> None:
    assert disk_stops(True, None, RULES) is False
