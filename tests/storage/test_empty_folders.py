"""Folders below replicas/, and those of nested deliveries, go with their last file."""

from pathlib import Path

import pytest

from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.folders.writing.order import LocalCopy, Order
from ringgossip.runtime.store import Store
from ringgossip.storage.incoming import naming
from tests.helpers.stores import receive


def below(store: Store) -> list[str]:
    top = store.data / "replicas"
    return sorted(str(path.relative_to(top)) for path in top.rglob("*"))


def test_folders_go_with_their_last_file(tmp_path: Path) -> None:
    with Store.open(tmp_path) as store:
        first, _ = receive(store, b"1", "run/step-1/net.bin")
        second, _ = receive(store, b"2", "run/step-2/net.bin")
        store.drop(first, evicted=True)
        assert below(store)[2:] == [f"models/alice/run{rest}" for rest in ("", "/step-2", "/step-2/net.bin")]
        store.drop(second, evicted=True)
        assert below(store) == ["models"]


def test_folder_stays_for_a_file_that_is_about_to_arrive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Store.open(tmp_path) as store:
        first, _ = receive(store, b"1", "run/one.bin")
        rename = naming.rename_into

        def drop_then_rename(folder: int, name: str, path: Path) -> None:
            assert store.drop(first, evicted=True)
            rename(folder, name, path)

        monkeypatch.setattr(naming, "rename_into", drop_then_rename)
        assert receive(store, b"2", "run/two.bin")[1].read_bytes() == b"2"


def test_startup_clears_empty_folders_but_none_inside_an_artifact(tmp_path: Path) -> None:
    Store.open(tmp_path).close()
    for folder in ("gone/step-1/deep", "gone/step-2", "alice/model@3/empty"):
        (tmp_path / "replicas/models" / folder).mkdir(parents=True)
    with Store.open(tmp_path) as store:
        assert below(store) == [
            "models",
            "models/alice",
            "models/alice/model@3",
            "models/alice/model@3/empty",
        ]


@pytest.mark.parametrize("is_taken", [False, True], ids=["still there", "moved away by a program"])
def test_folders_of_a_nested_delivery_go_with_it(tmp_path: Path, is_taken: bool) -> None:
    name, out = "run/step-1/net.bin", tmp_path / "out"
    with Store.open(tmp_path / "data") as store:
        files = DeliveryFolder(folder=out, data=store.data, node="node")
        assert files.deliver_all([Order(name, LocalCopy(*receive(store, b"1", name)))]) == [True]
        if is_taken:
            (out / name).unlink()
        files.remove(name)
        files.ledger.close()
    assert list(out.iterdir()) == []
