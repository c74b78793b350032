"""Text formatting: units, tables, and escaping of untrusted text from other nodes."""

import json

import pytest

from ringgossip._base.log import log
from ringgossip._base.text import bytes_text, nodes_text, printable, printable_html, rate_text, seconds_text
from ringgossip.cli.event_text import sentence
from ringgossip.cli.output import count_only, cut, emit, note, print_json, say, table
from ringgossip.events import ArtifactWithdrawn


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0, "0 B"),
        (1023, "1023 B"),
        (1024, "1.0 KiB"),
        (64 * 2**20, "64.0 MiB"),
        (2**20 - 1, "1.0 MiB"),
        (5 * 2**40, "5.0 TiB"),
        (3000 * 2**40, "3000.0 TiB"),
    ],
)
def test_sizes_use_the_shortest_unit(count: int, text: str) -> None:
    assert bytes_text(count) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.0, "0.00 s"),
        (0.254, "0.25 s"),
        (9.999, "10.0 s"),
        (12.34, "12.3 s"),
        (59.96, "1 min 00 s"),
        (185, "3 min 05 s"),
        (3599.6, "1 h 00 min"),
        (7380, "2 h 03 min"),
        (2 * 86400 + 3600, "2 d 01 h"),
    ],
)
def test_durations_round_up_to_the_next_unit(seconds: float, text: str) -> None:
    assert seconds_text(seconds) == text


def test_rates_use_decimal_units() -> None:
    assert rate_text(12_500_000) == "12.5 MB/s"


def test_a_table_aligns_its_columns_and_numbers_to_the_right() -> None:
    assert table(("name", "size"), [("a", 5), ("longer", 1234)], right=("size",)).splitlines() == [
        "name    size",
        "a          5",
        "longer  1234",
    ]


def test_table_is_shortened_for_terminals_but_not_pipes(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [("models/gpu-1/" + "x" * 80 + "-7.pth", 5, nodes_text(["gpu-1", "gpu-2"])), ("a", 6, "gpu-3")]

    def shown() -> list[str]:
        return table(("file", "size", "from"), rows, shorten={"from": count_only, "file": cut}).splitlines()

    monkeypatch.delenv("COLUMNS", raising=False)
    assert rows[0][0] in shown()[1]
    monkeypatch.setenv("COLUMNS", "80")
    assert max(map(len, shown())) == 80
    assert shown()[1].startswith("models/gpu-1/") and shown()[1].endswith("x-7.pth  5     2 nodes")
    assert shown()[2].split() == ["a", "6", "gpu-3"]
    monkeypatch.setenv("COLUMNS", "200")
    assert rows[0][0] in shown()[1] and shown()[1].endswith("2 nodes: gpu-1, gpu-2")


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, ""), (1, "a"), (3, "3 nodes: a, b, c"), (5, "5 nodes: a, b, c, d, e"), (12, "12 nodes")],
)
def test_a_cell_names_few_nodes_and_counts_many(count: int, text: str) -> None:
    assert nodes_text(list("abcdefghijkl"[:count])) == text
    assert nodes_text(["(bucket)", *"abcdefghijkl"[:count]]) == ", ".join(filter(None, ("(bucket)", text)))


def test_a_name_from_another_machine_cannot_move_the_cursor() -> None:
    assert table(("name",), [("a\x1b[2Jb\n",), (None,)]).splitlines()[1:] == ["a\\x1b[2Jb\\n", "-"]


# Right-to-left override, clear screen, zero-width space, DEL, and a lone surrogate from a bad file name.
ODD = "models/gpu-1/best\u202egpj.\x1b[2J\u200b\x7f\udcff é.pth"
SHOWN = r"models/gpu-1/best\u202egpj.\x1b[2J\u200b\x7f\udcff é.pth"


def test_text_output_escapes_control_characters(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    assert printable(ODD) == SHOWN
    assert printable("two\nlines") == r"two\nlines"
    emit({"name": ODD}, False, lambda: f"a table\n{ODD}")
    say(ODD)
    assert capsys.readouterr().out == f"a table\n{SHOWN}\n{SHOWN}\n"
    note(ODD)
    assert capsys.readouterr().err == f"{SHOWN}\n"
    assert SHOWN in sentence(ArtifactWithdrawn(ODD, "no more"))
    assert printable_html(f"<b>{ODD}") == f"&lt;b&gt;{SHOWN}"
    log.warning("%s has %d bytes", ODD, 5)
    assert caplog.messages == [f"{SHOWN} has 5 bytes"]
    try:
        raise ValueError(ODD)
    except ValueError:
        log.exception("a bug")
    assert f"ValueError: {SHOWN}" in caplog.text and "\u202e" not in caplog.text


def test_json_is_exact(capsys: pytest.CaptureFixture[str]) -> None:
    emit({"name": ODD}, True, lambda: "")
    assert json.loads(capsys.readouterr().out) == {"name": ODD}
    print_json({"name": ODD})
    assert json.loads(capsys.readouterr().out) == {"name": ODD}
