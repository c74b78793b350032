"""Which files are sent before their writer has finished."""

import pytest

from ringgossip.storage.published.finished_files import FileFacts, Method, choose_method, is_log

FINISHED = FileFacts(is_open=False, is_settled=True, is_log=False, has_just_grown=False)


@pytest.mark.parametrize(
    ("facts", "method"),
    [
        ({}, Method.IN_PLACE),
        ({"is_open": True}, Method.WAIT),
        ({"is_settled": False}, Method.WAIT),
        ({"is_settled": False, "is_restless": True}, Method.SNAPSHOT),
        ({"is_open": True, "is_restless": True}, Method.WAIT),
        ({"has_just_grown": True}, Method.IN_PLACE),
        ({"is_log": True}, Method.IN_PLACE),
        ({"is_log": True, "is_open": True}, Method.SNAPSHOT),
        ({"is_log": True, "is_settled": False}, Method.SNAPSHOT),
        ({"is_log": True, "has_just_grown": True}, Method.SNAPSHOT),
    ],
)
def test_only_logs_travel_unfinished(facts, method):
    assert choose_method(FINISHED._replace(**facts)) is method


@pytest.mark.parametrize(
    ("name", "head", "tail", "expected"),
    [
        ("train.log", b"\x1b[32mloss\t1\r", b"", True),
        ("rows", b"caf\xe9," * 20, b"", True),
        ("events.out.tfevents.1.host", bytes(8), b"", True),
        ("part-0", b"PAR1", b"", False),
        ("part-0", b"", b"", False),
        ("mesh.ply", b"ply\n" * 20, b"\0\1\2", False),
    ],
)
def test_log_is_known_by_its_bytes(name, head, tail, expected):
    assert is_log(name, head, tail) is expected
