"""The embedded proxy has the same arguments and results as the real `Peer`."""

import inspect
import json
import pickle
from dataclasses import asdict, replace
from typing import Any

import pytest

from ringgossip.embedded import peer, requests
from ringgossip.identity import Address, PeerId
from ringgossip.node.peer import Peer
from ringgossip.node.results import (
    DrainResult,
    SyncResult,
    explanation_to_json,
    member_to_json,
    transfer_to_json,
    upload_to_json,
)
from ringgossip.results import (
    Artifact,
    Explanation,
    Health,
    Member,
    MemberFacts,
    Receipt,
    TransferView,
    UploadView,
    Version,
)

FACTS = MemberFacts(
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


def crossed(answer: Any) -> Any:
    """Round-trip data through JSON, as the socket does."""
    return json.loads(json.dumps(answer))


def test_results_survive_the_socket_round_trip() -> None:
    no_facts = replace(MEMBER, facts=MemberFacts(()))
    members = [crossed(member_to_json(member)) for member in (MEMBER, no_facts)]
    assert requests.members().read(None, members) == (MEMBER, no_facts)
    assert requests.transfers().read(None, [crossed(transfer_to_json(TRANSFER))]) == [TRANSFER]
    assert requests.uploads().read(None, [crossed(upload_to_json(UPLOAD))]) == [UPLOAD]
    assert requests.explain("", "").read(crossed(explanation_to_json(WHY)), []) == WHY
    assert requests.artifacts().read(None, [crossed(ARTIFACT.as_dict())]) == [ARTIFACT]
    assert requests.publish("", "").read(crossed(RECEIPT.as_dict()), []) == RECEIPT
    assert requests.rollback("", "", 1).read(crossed(RECEIPT.as_dict()), []) == RECEIPT
    versions = [Version("gpu-1", 4, 17.5, 10, ("gpu-2",)), Version("old", 1, None, 10, ("old",))]
    assert requests.versions("", "").read(None, [crossed(one.as_dict()) for one in versions]) == versions
    assert requests.health_check().read(crossed(HEALTH.as_dict()), []) == HEALTH
    synced, drained = crossed(SYNCED.as_dict()), crossed(DRAINED.as_dict())
    assert requests.sync().read(synced, synced["details"].pop("items")) == SYNCED
    assert requests.drain().read(drained, drained.pop("below")) == DRAINED


def test_artifacts_and_receipts_of_a_peer_are_dataclasses_and_can_be_pickled() -> None:
    receipt = requests.publish("", "").read(crossed(RECEIPT.as_dict()), [])
    plain = asdict(receipt)
    assert (plain["copies"], plain["artifact"]["name"]) == (1, "a.pth")
    assert replace(receipt.artifact, name="b.pth").text == "models/gpu-1/b.pth"
    assert pickle.loads(pickle.dumps(receipt)) == receipt
    with pytest.raises(AttributeError):
        receipt.copies = 2  # type: ignore[misc]


WAITED_FOR = (
    "publish",
    "wait_for",
    "withdraw",
    "sync",
    "trigger_priority_sync",
    "drain",
    "cluster",
    "reachability",
    "listen",
    "close",
)
PLAIN = (
    "artifacts",
    "artifact",
    "members",
    "transfers",
    "uploads",
    "explain",
    "breakers",
    "status",
    "health_check",
)


@pytest.mark.parametrize("verb", [*WAITED_FOR, *PLAIN, "retire", "notify"])
def test_methods_have_the_same_signatures(verb: str) -> None:
    def arguments(kind: type) -> list[tuple[str, Any, Any]]:
        signature = inspect.signature(getattr(kind, verb))
        return [(each.name, each.default, each.kind) for each in signature.parameters.values()][1:]

    assert arguments(peer.Peer) == arguments(Peer)
