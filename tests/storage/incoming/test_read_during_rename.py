"""A peer serves a version in one thread, while another thread gives its file a new name."""

import os
from concurrent.futures import ThreadPoolExecutor
from threading import Event, current_thread, main_thread

import pytest

from ringgossip.runtime.store import Store
from tests.helpers.stores import MIB, content, fill, manifest_of, read_all, receive, record_of
from tests.helpers.waiting import TIMEOUT

FIRST = content(MIB, seed=1)
SECOND = content(MIB, seed=2)
CHANCE = 0.5  # seconds for the renames to overtake the reader, which they should not


@pytest.mark.parametrize("is_rollback", [False, True], ids=["new version", "rollback"])
def test_reader_gets_the_version_whose_path_it_has_taken(tmp_path, monkeypatch, is_rollback):
    problems = []
    with Store.open(tmp_path / "data", on_problem=problems.append) as store:
        first, _ = receive(store, FIRST)
        if is_rollback:
            receive(store, SECOND, sequence=2, keep_predecessor=True)
        coming = FIRST if is_rollback else SECOND
        record = record_of(manifest_of(coming), sequence=3)
        fill(store, record, manifest_of(coming), coming)
        store._holdings.files.close()  # so that the reader has to open the path
        is_opening, is_renamed = Event(), Event()
        real_open = os.open

        def slow_open(path, *arguments, **options):
            if current_thread() is not main_thread() and "replicas" in str(path):
                is_opening.set()
                is_renamed.wait(CHANCE)
            return real_open(path, *arguments, **options)

        monkeypatch.setattr(os, "open", slow_open)
        with ThreadPoolExecutor(1) as pool:
            served = pool.submit(read_all, store, first)
            assert is_opening.wait(TIMEOUT)
            store.finalise(record, True)
            is_renamed.set()
            is_right = served.result() == FIRST  # pytest would take minutes to show the difference.
        assert is_right and problems == []
