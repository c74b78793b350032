"""The stored form of a tree, and its edits."""

import gzip
import json
from random import Random
from unittest import mock

import pytest

from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import FILES
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.trees.rules import tree as tree_module
from ringgossip.trees.rules.format import (
    FILE,
    SMALL_BYTES,
    Entry,
    Index,
    PackRef,
    PageRef,
    Part,
    check_page,
    content_root,
    decode_index,
    encode_index,
    encode_page,
)
from ringgossip.trees.rules.packs import MAX_SMALL_PACKS, packing_order, to_rewrite
from ringgossip.trees.rules.tree import Tree

ROOT = "ab" * 32
PART = Part(0, 1, ROOT)


def file(path, version=1):
    return Entry(path, FILE, ROOT, 5, 0, version, 0, 0, 0)


@pytest.mark.parametrize("size", [0, 1, FILES.chunk_size, FILES.chunk_size + 1, SMALL_BYTES])
def test_entry_has_the_root_that_its_own_artifact_would_have(size):
    data = Random(size).randbytes(size)
    assert content_root(data) == Content.of_bytes(data, FILES.chunk_size).root


def test_index_survives_its_encoding():
    earlier = Index(7, 1, (PageRef(PART, "a", 1),), {0: PackRef(PART, 5, 5, 1)}, (("large", 3),))
    index = earlier._replace(generation=2, earlier=earlier)
    assert decode_index(encode_index(index)) == index


@pytest.mark.parametrize(
    "entry",
    [
        *map(file, ["../a", "/a", "a/../../b", "a//b", "a/", "", ".ringgossip-1.tmp/a", "a\0", "\udc80"]),
        *(Entry("a", "l", target) for target in ["../b", "/etc/passwd", "b/../../c", ""]),
        file("a")._replace(size=SMALL_BYTES + 1),
        file("a")._replace(offset=-1),
        file("a")._replace(pack=-1),
        file("a")._replace(size=True),
        file("a")._replace(type="?"),
        file("a")._replace(content=">/etc"),
        file("a")._replace(modified_ns=2**63),
    ],
    ids=repr,
)
def test_invalid_entry_is_refused(entry):
    with pytest.raises(ArtifactRefused):
        check_page(encode_page([entry]), PageRef(PART, entry.path, 1))


@pytest.mark.parametrize("paths", ["ba", "aa"])
def test_page_out_of_order_is_refused(paths):
    with pytest.raises(ArtifactRefused, match="out of order"):
        check_page(encode_page(map(file, paths)), PageRef(PART, paths[0], 2))


@pytest.mark.parametrize(
    "text", [b" " * (40 << 20) + b"{}", b"[" * 10**6, json.dumps({"format": 2}).encode()], ids=len
)
def test_bomb_or_later_format_is_refused(text):
    with pytest.raises(ArtifactRefused):
        decode_index(gzip.compress(text, 1))


@pytest.mark.parametrize("seed", range(10))
@mock.patch.object(tree_module, "PAGE_ENTRIES", 16)
def test_edited_tree_equals_a_dict(seed):
    random, tree, expected = Random(seed), Tree(), {}
    for version in range(40):
        paths = {f"{random.randrange(9)}/{random.randrange(60)}" for _ in range(random.choice([1, 5, 200]))}
        share_deleted = random.random()
        changes = {path: None if random.random() < share_deleted else file(path, version) for path in paths}
        before, (tree, replaced) = tree, tree.edited(changes)
        assert sorted(replaced) == sorted(expected[path] for path in changes if path in expected)
        assert set(tree.changed_since(before)) == {
            path for path in changes if changes[path] != expected.get(path)
        }
        expected = {path: entry for path, entry in (expected | changes).items() if entry}
        assert list(tree) == sorted(expected.values())
        assert list(tree.below("3")) == [entry for entry in tree if entry.path.startswith("3/")]
        assert all(page.entries < 32 for page in tree.pages)


def test_one_change_rewrites_one_page():
    before, _ = Tree().edited({f"{number:05}": file(f"{number:05}") for number in range(10_000)})
    after, _ = before.edited({"05000a": file("05000a")})
    assert len(before.pages) > 3 and len(set(after.pages) - set(before.pages)) == 1


def test_files_are_packed_by_suffix_and_then_by_folder():
    paths = ["a/1.jpg", "a/2.jpg", "b/1.jpg", "a/1.txt", "b/1.txt"]
    assert sorted(set(paths), key=packing_order) == paths


def test_half_dead_packs_and_the_smaller_of_many_small_ones_are_rewritten():
    full = PackRef(Part(100, 1, ROOT), 10_000, 5_000, 512)
    half_dead = PackRef(Part(101, 1, ROOT), 10_000, 4_999, 511)
    small = [PackRef(Part(slot, 1, ROOT), slot + 1, slot + 1, 1) for slot in range(MAX_SMALL_PACKS + 1)]
    assert to_rewrite([full, half_dead, *small[1:]]) == {101}
    assert to_rewrite([full, *small]) == set(range(MAX_SMALL_PACKS // 2 + 1))
