"""Text for people describes a batch, and keeps its key only where a user needs the identifier."""

import json
import logging
from dataclasses import fields

import pytest

from ringgossip import events
from ringgossip._base.batch_text import explain_advice, reword_batches
from ringgossip._base.log import log
from ringgossip.cli.artifacts import text_of
from ringgossip.cli.event_text import sentence
from ringgossip.cli.output import emit, note, say, table
from ringgossip.errors import TimedOut
from ringgossip.wire.control import pack_error

KEY = "rollouts/gpu-1.eu/outbox.ringgossip/gpu-1.eu/3"
OTHER = "rollouts/v/outbox.ringgossip/v/0"
WORDS = "a batch of rollouts from gpu-1.eu"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"{KEY} is late", f"{WORDS} is late"),
        (f"{KEY}@12: no room", f"{WORDS}: no room"),
        (f"No node has {KEY}.", f"No node has {WORDS}."),
        (f"{KEY}, {OTHER} and {KEY}1", "2 batches of rollouts from gpu-1.eu and a batch of rollouts from v"),
        (f"{KEY}, models/a/b.pt and 4 more", f"{WORDS}, models/a/b.pt and 4 more"),
    ],
)
def test_keys_of_batches_are_reworded(text: str, expected: str) -> None:
    assert reword_batches(text) == expected


@pytest.mark.parametrize(
    "text", [f"/data/replicas/{KEY}", f"run `ringgossip withdraw {KEY}`", f"{KEY}.txt", f"{KEY}0/notes"]
)
def test_paths_commands_and_other_names_stay(text: str) -> None:
    assert reword_batches(text) == text


def test_first_paths_are_named_on_one_line() -> None:
    paths = ["/out/a\nb", "/out/c", "/out/d", "/out/e"]
    assert reword_batches(KEY, lambda _: paths) == rf"{WORDS} (/out/a\nb, /out/c, /out/d and 1 more)"


def test_advice_for_a_batch_needs_no_key() -> None:
    assert "outbox.ringgossip" not in explain_advice(KEY)
    assert "ringgossip explain models/a/b.pt NODE" in explain_advice("models/a/b.pt")


EVENTS = [kind for kind in vars(events).values() if isinstance(kind, type) and issubclass(kind, events.Event)]


@pytest.mark.parametrize("kind", [kind for kind in EVENTS if "artifact" in kind.__annotations__])
def test_no_sentence_of_an_event_has_the_key(kind: type[events.Event]) -> None:
    known = {"artifact": KEY, "path": f"/data/replicas/{KEY}", "holders": ("t",)}
    if kind is events.ArtifactDelivered:
        known["path"] = "/inbox/a.bin"
    values = {field.name: known.get(field.name, "x" if field.type is str else 1) for field in fields(kind)}
    assert "outbox.ringgossip" not in sentence(kind(**values))


def test_log_rewords_its_arguments(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        log.warning("%s cannot be read", KEY)
    assert caplog.messages == [f"{WORDS} cannot be read"]


def test_error_reaches_a_program_reworded() -> None:
    assert pack_error(TimedOut(f"{KEY} has not arrived"))["text"] == f"{WORDS} has not arrived"


def test_commands_reword_text_and_tables_but_not_json(capsys: pytest.CaptureFixture[str]) -> None:
    emit({}, False, lambda: KEY)
    say(KEY)
    note(KEY)
    assert capsys.readouterr() == (f"{WORDS}\n{WORDS}\n", f"{WORDS}\n")
    assert table(["transfer", "to"], [[KEY, "t"]]).splitlines()[1] == f"{WORDS}  t"
    emit({"artifact": KEY}, True, str)
    assert json.loads(capsys.readouterr().out) == {"artifact": KEY}


def test_drain_takes_no_path_for_a_kind() -> None:
    below = [{"artifact": "/out/a.bin", "sequence": 1, "copies": 0, "wanted": 1}]
    text = text_of({"below": below, "copied": 0, "duration_seconds": 1.0})
    assert "/out/a.bin" in text and "Some items have no copy elsewhere" in text
    assert "without a folder of" not in text
