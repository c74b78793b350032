"""Results cross the control socket unchanged, and are named tuples or dicts with attributes."""

import copy
import json
import pickle
import pprint
from dataclasses import asdict, make_dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from ringgossip.api.declaring import to_json
from ringgossip.api.verbs import VERBS
from ringgossip.client import Client
from ringgossip.errors import PeerGone
from ringgossip.identity import Address, PeerId
from ringgossip.identity.member import MemberMetadata
from ringgossip.results import (
    Artifact,
    DrainResult,
    Explanation,
    Health,
    Member,
    Receipt,
    Retired,
    SyncResult,
    TransferView,
    UploadView,
    Version,
)

FACTS = MemberMetadata(
    (Address("::1", 7946), Address("gpu-1", 1)),
    role="training",
    ephemeral=True,
    provider="vast",
    storage_group="nfs",
    disk_used=0.5,
    training=True,
    patience=15.0,
    software="ringgossip 0.1.0",
    state="draining",
    refuses=(("games", "disk"),),
    wants=("models",),
    disk_free=10**12,
)
MEMBER = Member(PeerId(bytes(range(16))), "gpu-1", "suspect", 2**62, 3, FACTS)
ARTIFACT = Artifact(
    "models", "gpu-1", "a.pth", 4, 10, "ab" * 32, {"quality": 0.5}, "/a.pth", True, ("gpu-1",)
)
RECEIPT = Receipt(ARTIFACT, 1, 2, ("gpu-2",), ("gpu-3",), True, ("a warning",))
TRANSFER = TransferView("models/gpu-1/a.pth", 4, "chunks", ("gpu-1",), 5, 10, 2.5, 0.1, seconds_left=2.0)
UPLOAD = UploadView("gpu-2", ("models/gpu-1/a.pth",), 2.5)
WHY = Explanation(
    "models/a/b", "gpu-2", "role", True, False, ("a",), 3, "hybrid", 1.0, None, 5.0, "", "Because."
)  # fmt: skip
HEALTH = Health(True, "degraded", "so so", 17.5, {"missing": 3})
SYNCED = SyncResult(
    True, "ringgossip", ("gpu-2",), 10, 0.5, ("an error",), {"message": "", "items": [{"bytes": 1}]}
)
DRAINED = DrainResult(False, 1, ({"artifact": "models/a/b"},), 0.5)


RESULTS = {
    "members": [MEMBER, Member(MEMBER.peer, "gpu-1", "alive", 1, 0, MemberMetadata(()))],
    "transfers": [TRANSFER],
    "uploads": [UPLOAD],
    "explain": WHY,
    "artifacts": [ARTIFACT],
    "publish": RECEIPT,
    "versions": [Version("gpu-1", 4, 17.5, 10, ("gpu-2",)), Version("old", 1, None, 10, ("old",))],
    "health_check": HEALTH,
    "sync": SYNCED,
    "drain": DRAINED,
    "retire": Retired("gpu-1", 2),
    "gc": {"usage": {}, "removed": [{"what": "a"}], "kept": [{"what": "b"}, {"what": "c"}]},
    "new_gossip_key": ["old"],
    "reload": (("copies",), ()),
}
DICTS = [MEMBER, TRANSFER, UPLOAD, WHY, HEALTH, SYNCED, DRAINED, RESULTS["retire"]]


def name_of(result: object) -> str:
    return type(result).__name__


@pytest.mark.parametrize("name", RESULTS)
def test_result_survives_the_socket(name: str) -> None:
    result, parts = VERBS[name].split(RESULTS[name])
    sent = json.dumps([result, {path: to_json(rows) for path, rows in parts.items()}])
    received = VERBS[name]._read(*json.loads(sent))
    assert (received, repr(received)) == (RESULTS[name], repr(RESULTS[name]))


def test_long_lists_are_not_in_the_result_line() -> None:
    result, parts = VERBS["sync"].split(SYNCED)
    assert (result["details"]["items"], parts) == ([], {"": [{"bytes": 1}]})


@pytest.mark.parametrize("result", DICTS, ids=name_of)
def test_result_is_its_json_object(result: Any) -> None:
    plain = json.loads(json.dumps(result))
    assert result == plain == {**result} == result.as_dict()
    assert list(result) == list(plain) and result.get("absent", 7) == 7


@pytest.mark.parametrize("result", [*DICTS, ARTIFACT, RECEIPT, *RESULTS["versions"]], ids=name_of)
def test_result_is_read_only_and_can_be_copied(result: Any) -> None:
    for clone in (pickle.loads(pickle.dumps(result)), copy.deepcopy(result)):
        assert (type(clone), clone) == (type(result), result)
    assert name_of(result) in pprint.pformat(result, width=20)
    with pytest.raises(AttributeError):
        setattr(result, result.__match_args__[0], None)


@pytest.mark.parametrize("result", [*DICTS, RECEIPT], ids=name_of)
def test_result_can_be_part_of_a_programs_dataclass(result: Any) -> None:
    assert asdict(make_dataclass("Report", ["result"])(result)) == {"result": result}


def test_attributes_have_the_declared_types() -> None:
    assert (TRANSFER.sources, TRANSFER["from"]) == (("gpu-1",), ["gpu-1"])
    assert (MEMBER.facts, MEMBER.peer, MEMBER["status"]) == (FACTS, bytes(range(16)), "draining")
    assert len({MEMBER, Member.read(MEMBER), UPLOAD}) == 2


def test_keys_of_other_releases_are_tolerated() -> None:
    older = {key: value for key, value in TRANSFER.items() if key not in ("spared", "phase")}
    transfer = TransferView.read({**older, "newer": 1})
    assert (transfer.spared, transfer["newer"]) == (0, 1)
    with pytest.raises(AttributeError, match=r"no phase.*older"):
        transfer.phase  # noqa: B018


@pytest.mark.parametrize("result", [*DICTS, ARTIFACT, RECEIPT, *RESULTS["versions"]], ids=name_of)
def test_result_is_written_as_plain_yaml(result: Any, tmp_path: Path) -> None:
    with pytest.raises(PeerGone):
        Client(tmp_path).members()  # Any call of a client makes the types known to PyYAML.
    for dump in (yaml.safe_dump, yaml.dump):
        assert yaml.safe_load(dump({"report": [result]})) == {"report": [result.as_dict()]}
