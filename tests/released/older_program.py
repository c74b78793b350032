"""A program that `test_older_libraries.py` runs with the library of the last release.

older_program.py calls        make every call of the manual to the peer of `a.yaml`
older_program.py events DATA  print each event that a peer sends
"""

import json
import sys
import time
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from contents import model, play, save

import ringgossip
from ringgossip import events
from ringgossip.api.verbs import VERBS
from ringgossip.config import load_config
from ringgossip.errors import RinggossipError, TimedOut

UNDOCUMENTED = {
    "publish_source",
    "termination_noticed",
    "below_copies",
    "budget_spent",
    "flowing",
    "held_back",
}


class Recording:
    """A client that notes which of its verbs are used."""

    def __init__(self) -> None:
        self.client = ringgossip.connect("a")
        self.used: set[str] = set()

    def __getattr__(self, verb: str) -> Any:
        self.used.add(verb)
        return getattr(self.client, verb)


def use_artifacts(peer: Any) -> None:
    for seed in (1, 2):
        file = save(Path("best.pth"), model(seed))
        assert peer.publish("models", file, keep_versions=3, copies=1, metadata={"run": seed}).fulfilled
    assert [version.sequence for version in peer.versions("models", "best.pth")] == [2, 1]
    assert peer.rollback("models", "best.pth", 1, save=True).artifact.sequence == 3
    assert Path(peer.wait_for("models", "best.pth").path).read_bytes() == model(1)
    assert peer.wait_for_all("npz") == []
    assert isinstance(error_of(peer.wait_for_checkpoint, "npz", after="", timeout=0), TimedOut)
    text = peer.artifact("models", "a", "best.pth").text
    assert [found.text for found in (*peer.artifacts("models"), *peer.signed_by("a"))] == [text, text]
    assert peer.explain(text, "b").node == "b"
    assert peer.sync("models", ["b"]).success and peer.trigger_priority_sync(source_node="b").success
    assert peer.pin(text).text == peer.unpin(text).text == peer.withdraw(text).text
    assert (
        peer.offload("models", save(Path("done.pth"), model(3)), copies=1) and not Path("done.pth").exists()
    )
    assert peer.publish("games", play(Path("selfplay.db"), range(3))).artifact.sequence == 1
    log = save(Path("committed/train.log"), b"a line\n")
    assert isinstance(peer.shared_as("files", log), dict)
    assert peer.commit("committed").files == ("train.log",)
    assert peer.expire("committed") == {"expired": []}
    assert isinstance(error_of(peer.wait_for, "models", "none", timeout=0), TimedOut)


def error_of(call: Any, *arguments: object, **options: object) -> RinggossipError | None:
    try:
        call(*arguments, **options)
    except RinggossipError as error:
        return error
    return None


def operate(peer: Any) -> None:
    assert sorted(member.name for member in peer.members()) == ["a", "b"]
    assert peer.status()["node"] == "a" and peer.health_check().healthy and peer.cluster()["nodes"]
    assert peer.counters and peer.listed_here[0] and peer.missing == 0 and peer.gc(dry_run=True)
    assert not (peer.gone_nodes() or peer.transfers())
    json.dumps([peer.uploads(), peer.breakers(), peer.reachability(1)])
    while not peer.status()["collected"]["games"]:
        time.sleep(0.1)
    assert len(list(peer.collected(board_type="hex8", num_players=2).since(0))) == 3
    peer.notify("TRAINING_COMPLETED", node_id="a")
    assert peer.extend(bytes.fromhex(Path("extend.order").read_text())).token
    assert peer.retire(bytes.fromhex(Path("retire.hex").read_text())).node == "gone"
    assert peer.new_gossip_key(bytes.fromhex(Path("key.order").read_text())) is not None

    config = load_config(Path("a.yaml").absolute())
    assert peer.reload(config) == ((), ())
    assert peer.reload(replace(config, copies=2)) == (("copies",), ())
    assert peer.drain(0.1).copied >= 0


def calls() -> list[str]:
    """Return the verbs that were left out."""
    peer = Recording()
    use_artifacts(peer)
    operate(peer)
    return sorted(VERBS.keys() - peer.used - UNDOCUMENTED)


def listen(data: str) -> dict[str, Any]:
    """Return the library's events with their fields, and those that have come."""
    classes = (kind for kind in vars(events).values() if isinstance(kind, type))
    known = {
        kind.__name__: [field.name for field in fields(kind)]
        for kind in classes
        if issubclass(kind, events.Event)
    }
    return {"known": known, "heard": [event.as_dict() for event in ringgossip.connect(data).listen()]}


if __name__ == "__main__":
    print(json.dumps({"calls": calls, "events": listen}[sys.argv[1]](*sys.argv[2:])))
