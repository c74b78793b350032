"""Events decide whether a change was a touch; without them, the file's times do."""

import pytest

from ringgossip.folders.rules.sharing.touches import Touches


def after(*events):
    touches = Touches()
    for event in events:
        {
            "write": lambda: touches.on_write("run/best.pt"),
            "attributes": lambda: touches.on_new_attributes("run/best.pt"),
            "other file": lambda: touches.on_new_attributes("run/last.pt"),
            "overflow": touches.on_events_lost,
            "scan": lambda: touches.on_scan({}),
        }[event]()
    return touches


@pytest.mark.parametrize(
    ("events", "times_suggest", "verdict"),
    [
        (["write", "attributes"], "touch", "write"),
        (["attributes", "write"], "touch", "write"),
        (["write", "overflow"], "touch", "write"),
        (["write", "scan", "attributes"], "touch", "write"),
        (["attributes"], "write", "touch"),
        (["attributes", "scan"], "write", "touch"),
        (["write", "scan", "scan", "attributes"], "write", "touch"),
        (["attributes", "scan", "scan"], "write", "write"),
        (["overflow", "attributes"], "write", "write"),
        (["overflow", "scan", "attributes"], "write", "write"),
        (["overflow", "attributes"], "touch", "touch"),
        (["other file"], "write", "write"),
        ([], "touch", "touch"),
    ],
)
def test_verdict(events, times_suggest, verdict):
    changes = after(*events).on_scan({"run/best.pt": {"run/best.pt": times_suggest == "touch"}})
    assert ("run/best.pt" in changes.touched) == (verdict == "touch")


def test_folder_is_written_if_any_of_its_files_is():
    changes = after("write", "other file").on_scan({"run/": {"run/best.pt": True, "run/last.pt": True}})
    assert not changes.touched and "run/" in changes.written
