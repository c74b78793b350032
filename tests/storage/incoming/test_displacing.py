"""The replicas of an ended name give way to a newer name above or below it, and are not lost."""

from itertools import permutations
from pathlib import Path

import pytest

from ringgossip.content.record import Record, VersionAttributes
from ringgossip.errors import StoreError
from ringgossip.runtime.store import Store
from ringgossip.storage.holdings.copies import LocalCopies
from tests.helpers.checkpoints import folder_content
from tests.helpers.stores import read_all, receive

CHUNK = 4096


def get(store: Store, name: str, when: int, sequence: int = 1) -> Record:
    """Receive a file or folder, and check that it can be read under its name."""
    text = name.encode()
    data = folder_content({"inner": text}, CHUNK) if name.endswith("/") else text
    record, _ = receive(
        store, data, name, sequence, attrs=VersionAttributes(published_at=when), chunk_size=CHUNK
    )
    path = store.data / "replicas/models/alice" / name
    assert (path / "inner" if record.is_folder else path).read_bytes() == text
    return record


@pytest.mark.parametrize(("first", "second"), list(permutations(["run/log", "run/log/", "run/log/a/0"], 2)))
def test_newer_name_takes_the_path_and_the_older_one_can_return(
    tmp_path: Path, first: str, second: str
) -> None:
    problems: list[str] = []
    with Store.open(tmp_path, on_problem=problems.append) as store:
        old = get(store, first, 1)
        data = read_all(store, old)
        new = get(store, second, 2)
        assert read_all(store, old) == data
    with Store.open(tmp_path, on_problem=problems.append) as store:
        assert store.is_intact(old) and store.is_intact(new)
        get(store, first, 3, sequence=3)
        assert store.is_intact(new)
    assert not problems


def test_late_older_name_does_not_displace_the_newer(tmp_path: Path) -> None:
    with Store.open(tmp_path) as store:
        new = get(store, "log/0", 2)
        with pytest.raises(StoreError):
            get(store, "log", 1)
        assert store.path_of(new) == store.data / "replicas/models/alice/log/0"


def test_displaced_replica_is_found_after_a_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Store.open(tmp_path) as store, monkeypatch.context() as patch:
        old = get(store, "log", 1)
        patch.setattr(LocalCopies, "recognise", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            get(store, "log/0", 2)
    with Store.open(tmp_path) as store:
        assert read_all(store, old) == b"log"
