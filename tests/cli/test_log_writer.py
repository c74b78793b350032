"""A peer's log while its reader has stopped."""

from threading import Event

from ringgossip.cli import log_writer
from ringgossip.cli.journal import Journal
from tests.helpers.waiting import TIMEOUT


def test_stopped_reader_blocks_no_caller_and_learns_what_it_lost(monkeypatch):
    blocked, resumed, lines = Event(), Event(), []

    def write(line: str) -> None:
        blocked.set()
        resumed.wait(TIMEOUT)
        lines.append(line.split()[-1])

    monkeypatch.setattr("ringgossip.cli.journal.note", write)
    monkeypatch.setattr(log_writer, "WRITE_TIMEOUT", 0)
    monkeypatch.setattr(log_writer, "MAX_LINES", 2)
    journal = Journal()
    with journal.never_blocking():
        for text in "abcdef":
            journal.log(text)
            blocked.wait(TIMEOUT)
        written_meanwhile = list(lines)
        resumed.set()
    assert (written_meanwhile, lines) == ([], ["a", "b", "c", "3"])
