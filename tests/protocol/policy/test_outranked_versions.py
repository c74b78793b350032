"""Which authors of one name are outranked."""

import pytest

from ringgossip.content.catalog import Catalog
from ringgossip.content.pointers import Target
from ringgossip.content.record import VersionAttributes
from ringgossip.content.saves import SavedFile, pack_save
from ringgossip.content.sidecars import bundle_metadata
from ringgossip.protocol.core import RankChanged
from ringgossip.protocol.policy.outranked_versions import Ranking
from ringgossip.simulation.signer import Authority
from tests.helpers.artifacts import CLUSTER, Origin, manifest_of

NAME = "best.pth"


class Cluster:
    def __init__(self):
        authority = Authority(CLUSTER)
        self.authors = {name: Origin(name, authority) for name in "abcd"}
        self.catalog, self.fallbacks, self.stamp = Catalog(CLUSTER), {}, 0
        for author in self.authors.values():
            self.catalog.add_certificate(author.signer.certificate)
        self.ranking = Ranking(self.catalog, lambda newest: self.fallbacks.get(newest.key, newest))

    def save(self, author, content="", name=NAME, kind="models", **fields):
        self.stamp += 1
        manifest = manifest_of(1, content or str(self.stamp))
        record = self.authors[author].record(
            manifest, name, kind, stamp=self.stamp, sequence=self.stamp, **fields
        )
        self.catalog.admit(record)
        self.notices = self.ranking.on_artifact_changed(record, 0.0)
        return record

    def lose(self, record, fallback=None):
        self.fallbacks[record.key] = fallback
        self.ranking.on_artifact_changed(record, 0.0)

    def outranked(self):
        self.ranking.wake(10.0)
        return "".join(
            sorted(record.origin for record in filter(self.ranking.is_outranked, self.catalog.records()))
        )


@pytest.fixture
def cluster():
    return Cluster()


@pytest.mark.parametrize(
    ("kind", "contents", "outranked"),
    [
        ("models", "12", ""),
        ("models", "1234", "ab"),
        ("npz", "123", "a"),
        ("models", "1111", "abc"),
        ("models", "1222", "bc"),
        ("models", "1121", "ab"),
        ("games", "1234", ""),
        ("files", "1234", ""),
    ],
)
def test_winner_and_next_other_content_lead_also_after_a_restart(cluster, kind, contents, outranked):
    for author, content in zip("abcd", contents):
        cluster.save(author, content, kind=kind)
    assert cluster.outranked() == outranked
    cluster.ranking = Ranking(cluster.catalog, lambda newest: newest)
    for record in cluster.catalog.records():
        cluster.ranking.restore(record, 0.0)
    assert cluster.outranked() == outranked


@pytest.mark.parametrize(
    "terms", [{"pinned": True}, {"offloaded": True}, {"last_offloaded": 1}, {"versions": 2}]
)
def test_what_its_author_asks_to_keep_is_not_outranked(cluster, terms):
    cluster.save("a", attrs=VersionAttributes(published_at=1, **terms))
    for author in "bcd":
        cluster.save(author)
    assert cluster.outranked() == "b"


def test_lost_version_takes_no_place(cluster):
    *_, last = map(cluster.save, "abcd")
    cluster.lose(last)
    assert cluster.outranked() == "a"


def test_author_is_ranked_by_its_fallback(cluster):
    first, *_, last = map(cluster.save, "abca")
    assert cluster.outranked() == "b"
    cluster.lose(last, fallback=first)
    assert cluster.outranked() == "a"


def test_target_is_not_outranked_until_its_pointer_moves_on(cluster):
    first, *_ = map(cluster.save, "abc")
    cluster.save(
        "a", name="latest", kind="files", metadata=Target.of("models", NAME, first.root.hex()).metadata
    )
    assert cluster.outranked() == ""
    cluster.save("a", name="latest", kind="files")
    assert cluster.outranked() == "a"


def test_sidecars_follow_their_file_whenever_they_were_written(cluster):
    first, _ = map(cluster.save, "ab")
    bundle = cluster.save("a", name=f"{NAME}.sidecars", metadata=bundle_metadata(first))
    cluster.save("c")
    assert cluster.notices == [RankChanged(first), RankChanged(bundle)] and cluster.outranked() == "aa"


def test_torn_save_takes_no_place(cluster):
    partners = pack_save([SavedFile(name, b"r" * 32, 1) for name in (NAME, "optimizer.pth")])
    (
        cluster.save("a"),
        cluster.save("b"),
        cluster.save("c", attrs=VersionAttributes(published_at=1, partners=partners[NAME])),
    )
    assert cluster.outranked() == ""
    optimizer = cluster.save("c", name="optimizer.pth")
    assert cluster.outranked() == "a"
    cluster.lose(optimizer)
    assert cluster.outranked() == ""
