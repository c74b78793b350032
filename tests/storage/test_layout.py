"""Untrusted names never resolve to a path outside the store, even if other checks fail."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringgossip.errors import StoreError
from ringgossip.runtime.store import Store
from ringgossip.storage.layout import Layout
from tests.helpers.stores import MIB, content, receive

HOSTILE = [
    "..", ".", "", "/", "/etc/passwd", "../x", "a/../../x", "a/..", "a//b", "a//", "./a", "a\0b",
    "../../../../../../tmp/x",
]  # fmt: skip


@pytest.mark.parametrize("name", HOSTILE)
def test_a_hostile_name_is_refused(tmp_path: Path, name: str) -> None:
    layout = Layout(tmp_path / "data")
    with pytest.raises(StoreError, match="cannot be stored"):
        layout.replica_path("models", "alice", name)
    with (
        pytest.raises(StoreError, match="cannot be stored"),
        layout.replica_folder("models", "alice", name, create=True),
    ):
        pass


@pytest.mark.parametrize("origin", ["..", "a/b", "", ".", "a\0"])
def test_a_hostile_origin_or_kind_is_refused(tmp_path: Path, origin: str) -> None:
    layout = Layout(tmp_path / "data")
    with pytest.raises(StoreError):
        layout.replica_path("models", origin, "x")
    with pytest.raises(StoreError):
        layout.replica_path(origin, "alice", "x")


@given(
    st.text(max_size=40) | st.lists(st.sampled_from(["..", ".", "a", "", "b\0"]), max_size=6).map("/".join)
)
def test_any_name_is_refused_or_stays_below_its_origin(tmp_path: Path, name: str) -> None:
    layout = Layout(tmp_path / "data")
    try:
        path = layout.replica_path("models", "alice", name)
    except StoreError, UnicodeEncodeError:
        return
    origin = layout.data / "replicas/models/alice"
    assert path.parent.resolve().is_relative_to(origin) and ".." not in path.parts


@pytest.mark.parametrize("link", ["models", "models/alice", "models/alice/deep"])
def test_links_inside_the_store_are_not_followed(tmp_path: Path, link: str) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    with Store.open(tmp_path / "data") as store:
        stored = store.data / "replicas" / link
        stored.parent.mkdir(parents=True, exist_ok=True)
        stored.symlink_to(outside)
        with pytest.raises(StoreError, match="is not a folder"):
            receive(store, content(MIB), "deep/net.bin")
    assert not list(outside.iterdir())


def test_a_link_where_the_replica_belongs_is_replaced_not_followed(tmp_path: Path) -> None:
    precious = tmp_path / "precious"
    precious.write_bytes(b"mine")
    with Store.open(tmp_path / "data") as store:
        stored = store.data / "replicas/models/alice/net.bin"
        stored.parent.mkdir(parents=True)
        stored.symlink_to(precious)
        _, path = receive(store, content(MIB))
        assert path == stored and not stored.is_symlink() and stored.read_bytes() == content(MIB)
    assert precious.read_bytes() == b"mine"


def test_name_that_conflicts_with_a_folder_is_reported(tmp_path: Path) -> None:
    with Store.open(tmp_path) as store:
        receive(store, content(MIB), "a/b")
        with pytest.raises(StoreError, match="is a folder"):
            receive(store, content(MIB, seed=1), "a")


def test_set_aside_does_not_overwrite_earlier_files(tmp_path: Path) -> None:
    layout = Layout(tmp_path / "data")
    for number in range(3):
        path = layout.data / "replicas" / "x"
        path.write_bytes(bytes([number]))
        layout.set_aside(path)
    assert sorted(file.read_bytes() for file in layout.damaged.iterdir()) == [b"\0", b"\1", b"\2"]
    with pytest.raises(StoreError, match="outside the data folder"):
        layout.set_aside(tmp_path)


def test_parents_of_new_folders_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[Path] = []
    monkeypatch.setattr("ringgossip.storage.layout.sync_folder", synced.append)
    Layout(tmp_path / "made/ringgossip")
    assert synced == [tmp_path, tmp_path / "made", tmp_path / "made/ringgossip"]
