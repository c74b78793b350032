"""Which files that were written in place with their old bytes belong to a save."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from ringgossip.config import ShareFolder
from ringgossip.folders.sharing.companions import Companions

SHARE = ShareFolder(kind="models", folder=Path("checkpoints"))
NEW = "new weights"
OWN = "own.pth"  # No other trainer has saved this name.


def version(root, published_at):
    life = SimpleNamespace(published_at=published_at)
    return SimpleNamespace(kind="models", root=root, life=life, packed_metadata=b"")


def companions_after(writes, other_trainer_saved_at=0):
    companions = Companions()
    ours = version(b"ours", -1)
    for time, name in writes:
        if name == NEW:
            companions.on_new_weights(version(b"new", time), time, time)
        else:
            counting = ours if name == OWN else version(b"theirs", other_trainer_saved_at)
            companions.on_same_bytes(SHARE, name, time, ours=ours, counting=counting)
    return companions.take(SHARE)


CASES = {
    "a touch on a former trainer": ([(100, "best.pth"), (100, "config.json")], []),
    "a save": (
        [(95, "config.json"), (100, NEW), (105, "training_args.bin")],
        ["config.json", "training_args.bin"],
    ),
    "frozen weights before the new ones": ([(95, "vae.pt"), (100, NEW)], ["vae.pt"]),
    "the start of a run": (
        [(100, "config.json"), (100, "tokenizer.model"), (900, NEW)],
        ["config.json", "tokenizer.model"],
    ),
    "the start of a run whose saves have a constant file": (
        [(100, "config.json"), (899, OWN), (900, NEW)],
        ["config.json"],
    ),
    "a touch between two saves": ([(100, NEW), (500, "best.pth"), (501, "best.json"), (900, NEW)], []),
    "a touch of a folder": ([(500, "best/"), (900, NEW)], []),
    "a touch, and then a run": ([(100, "best.pth"), (500, "config.json"), (900, NEW)], ["config.json"]),
    "a name that is still ours": ([(100, NEW), (101, OWN)], []),
    "two saves after one write": ([(100, "config.json"), (500, NEW), (900, NEW)], ["config.json"]),
}


@pytest.mark.parametrize(("writes", "expected"), CASES.values(), ids=CASES)
def test_companions_are_the_files_that_were_written_for_new_weights(writes, expected):
    assert companions_after(writes) == expected


def test_touch_soon_after_another_trainers_save_belongs_to_no_earlier_save():
    assert companions_after([(100, NEW), (110, "best.pth")], other_trainer_saved_at=105) == []
