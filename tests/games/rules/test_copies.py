"""`dedupe`: tables on `CopyDetector` and `NamedCopies`. Which files are only copies of another author's?"""

from types import SimpleNamespace

import pytest

from ringgossip._base.signature import Signature
from ringgossip.content.catalog import Unlisted
from ringgossip.content.detected_copies import DetectedCopy
from ringgossip.content.record import VersionAttributes
from ringgossip.filters import Filter, with_filters
from ringgossip.folders.rules.sharing.settling import Seen
from ringgossip.games.rules.copies import CopyDetector, NamedCopies
from ringgossip.games.rules.turns import MAX_WAIT
from ringgossip.protocol.catalog.authorship import ALONE, UNHEARD
from ringgossip.protocol.catalog.rollback import ROLLBACK_OF
from ringgossip.protocol.settings import RuleSettings
from tests.helpers.artifacts import Origin, manifest_of

CONTENT = manifest_of(1, "our file")
STATE = Signature(size=1, mtime=1, ctime=1, inode=1)
REPAIR_AFTER, STAGGER = 600, 30


class Cluster:
    """Answers the queries of the node `us`, which has found the file `x`, from a script.

    `a:x` means that the author `a` publishes the content of our file as `x`. The words after it say what
    happens to that artifact next.
    """

    def __init__(self, script="", kind="games"):
        self.kind = kind
        self.versions, self.readers = [], []
        self.newest, self.unlisted_reasons, self.surviving = {}, {}, {}
        self.uploaded = set()
        self.is_cut_off = False
        for word in script.split():
            self.play(word)
        judge = CopyDetector if kind == "games" else NamedCopies
        self.copies = judge(kind, SimpleNamespace(name="us", query=self), 0.0)
        if self.versions:
            self.copies.remembered["x"] = DetectedCopy.of(STATE.pack(), self.versions[0])

    def play(self, word):
        if ":" in word:
            author, name = word.split(":")
            self.add(Origin(author).record(CONTENT, name, self.kind, metadata={"games_total": 10}))
            return
        last = self.versions[-1]
        match word:
            case "grows":
                self.publish_next(games=20)
            case "shrinks":
                self.publish_next(games=5)
            case "reverts":
                self.publish_next(CONTENT)
            case "rolled-back":
                self.publish_next(CONTENT, metadata={ROLLBACK_OF: "a@1"})
            case "renamed":
                self.publish_next(CONTENT, attrs=VersionAttributes(renamed=True))
            case "name-reused":
                self.publish_next(attrs=VersionAttributes(since=last.sequence))
            case "lost":
                self.surviving[last.key] = None
            case "newest-lost":
                self.surviving[last.key] = self.versions[-2]
            case "in-bucket":
                self.uploaded.add(last)
            case "forgotten":
                del self.newest[last.key]
            case _:
                self.unlisted_reasons[last] = Unlisted(word)

    def publish_next(self, content=None, games=10, **fields):
        last = self.versions[-1]
        content = content or manifest_of(1, f"after {last.sequence}")
        fields = {"sequence": last.sequence + 1, "metadata": {"games_total": games}} | fields
        self.add(Origin(last.origin).record(content, last.name, self.kind, **fields))

    def add(self, record):
        self.versions.append(record)
        self.newest[record.key] = record

    def equal(self):
        return self.copies.equal_to("x", CONTENT.root)

    # --- the queries ------------------------------------------------------------------------------

    def record(self, key):
        return self.newest.get(key)

    def unlisted(self, record):
        return self.unlisted_reasons.get(record, Unlisted.NO)

    def is_current_name(self, key):
        newest = self.record(key)
        return newest is None or not (self.unlisted(newest) or newest.attrs.renamed)

    def with_root(self, kind, root):
        return [version for version in self.versions if version.root == root]

    def named(self, kind, name):
        return [record for record in reversed(self.newest.values()) if record.name == name]

    def latest(self, kind, name):
        return next((record for record in self.named(kind, name) if not self.unlisted(record)), None)

    def fallbacks(self):
        return self.surviving

    def winning_version(self, listed):
        (newest,) = listed
        return self.surviving.get(newest.key, newest)

    def bucket_evidence(self, record):
        return record in self.uploaded

    def members(self):
        abilities = (with_filters(frozenset(), [Filter(self.kind, glob)]) for glob in self.readers)
        return [SimpleNamespace(facts=SimpleNamespace(abilities=words)) for words in abilities]

    def has_receiver(self, kind):
        return not self.is_cut_off

    def rule_settings(self):
        return RuleSettings(repair_after_seconds=REPAIR_AFTER)


def author_of(version):
    return version and version.origin


@pytest.mark.parametrize(
    ("script", "of_games", "of_model"),
    [
        ("", None, None),
        ("a:x", "a", "a"),
        ("a:y", "a", None),
        ("a:x grows", "a", "a"),
        ("a:x shrinks", None, None),
        ("a:x withdrawn", None, "a"),
        ("a:x grows withdrawn", None, "a"),
        ("a:x expired", None, "a"),
        ("a:x retired", None, None),
        ("a:x name-reused", None, "a"),
        ("a:x renamed", None, None),
        ("a:x forgotten", None, None),
        ("a:x lost", None, None),
        ("a:x lost in-bucket", "a", "a"),
        ("a:x lost b:x", "b", "b"),
        ("a:x grows newest-lost", "a", "a"),
        ("a:x shrinks grows newest-lost", None, None),
        ("a:x.1-0123456789ab.deleted", None, None),  # an extract
        ("us:x", None, None),
        ("a:x us:y", None, "a"),  # We may have renamed `y` to `x`.
        ("a:x us:y withdrawn", "a", "a"),
    ],
)
def test_whose_version_a_file_is_a_copy_of(script, of_games, of_model):
    assert author_of(Cluster(script, "games").copies.original_of("x", CONTENT.root)) == of_games
    assert author_of(Cluster(script, "models").copies.original_of("x", CONTENT.root)) == of_model


def test_model_with_other_content_is_no_copy():
    assert Cluster("a:x", "models").copies.original_of("x", bytes(32)) is None


@pytest.mark.parametrize(
    ("readers", "author"), [("*", "a"), ("y", "a"), ("z", "a"), ("x", None), ("* x", None)]
)
def test_file_is_no_copy_of_a_version_that_its_readers_filter_out(readers, author):
    cluster = Cluster("a:y")
    cluster.readers = readers.split()
    assert author_of(cluster.copies.original_of("x", CONTENT.root)) == author


@pytest.mark.parametrize(
    ("kind", "script", "is_ours"),
    [
        ("games", "a:x", False),
        ("games", "a:x us:x", True),
        ("games", "a:x us:x b:x", True),
        ("games", "a:x us:x withdrawn", False),
        ("models", "a:x withdrawn", False),
        ("models", "a:x us:x", True),
        ("models", "a:x us:x b:x", False),
        ("models", "a:x us:x rolled-back", False),
    ],
)
def test_file_that_we_have_published_is_no_copy(kind, script, is_ours):
    copies = Cluster(script, kind).copies
    assert (copies.known("x") is None) == is_ours
    copies.remembered.clear()
    assert copies.may_be_copy("x", Seen(STATE, 0.0, preexisting=True)) != is_ours


@pytest.mark.parametrize(
    ("remembered", "found", "may_be_copy"),
    [
        pytest.param(STATE.pack(), STATE._replace(ctime=2), True, id="chown"),
        pytest.param(STATE.pack(), STATE._replace(mtime=2), False, id="saved again"),
        pytest.param(b"", STATE, False, id="no signature"),
    ],
)
def test_model_that_changes_after_the_first_scan_is_a_save(remembered, found, may_be_copy):
    cluster = Cluster("a:x", "models")
    cluster.copies.remembered["x"] = DetectedCopy.of(remembered, cluster.versions[0])
    assert cluster.copies.may_be_copy("x", Seen(found, 0.0)) == may_be_copy


@pytest.mark.parametrize(
    ("script", "is_orphan"),
    [
        ("a:x", False),
        ("a:x lost", False),
        ("a:x forgotten", False),
        ("a:x withdrawn", True),
        ("a:x name-reused", True),
        ("a:x withdrawn b:y", False),
        ("a:x renamed withdrawn", False),
    ],
)
def test_copy_is_an_orphan_once_all_equal_versions_have_ended(script, is_orphan):
    assert Cluster(script).copies.is_orphan("x") == is_orphan


@pytest.mark.parametrize(
    ("kind", "script", "is_missed", "is_lost"),
    [
        ("games", "a:x", False, False),
        ("games", "a:x lost", True, True),
        ("games", "a:x lost b:y", True, False),
        ("games", "a:x lost withdrawn", True, False),
        ("games", "a:x shrinks lost", True, False),
        ("games", "a:x retired", False, False),
        ("models", "a:x", False, False),
        ("models", "a:x lost", True, True),
        ("models", "a:x lost withdrawn", True, False),
        ("models", "a:x retired", True, True),
    ],
)
def test_copy_is_lost_if_readers_should_get_its_content_but_cannot(kind, script, is_missed, is_lost):
    cluster = Cluster(script, kind)
    assert cluster.copies.is_missed(cluster.versions[0]) == is_missed
    assert cluster.copies.is_lost(cluster.equal()) == is_lost


def test_earlier_version_does_not_stand_in_for_a_lost_one():
    cluster = Cluster("a:x grows reverts newest-lost")
    assert cluster.copies.is_lost(cluster.versions[-1:])


@pytest.mark.parametrize(("script", "author"), [("a:x lost", None), ("a:x lost b:y", "b")])
def test_drain_relies_only_on_a_version_that_readers_get(script, author):
    cluster = Cluster(script)
    assert author_of(cluster.copies.to_rely_on(cluster.equal())) == author


@pytest.mark.parametrize(
    ("kind", "script", "is_rejected"),
    [
        ("games", "a:x withdrawn", False),
        ("models", "a:x withdrawn", True),
        ("models", "a:x name-reused", True),
        ("models", "a:x expired", False),
        ("models", "a:x withdrawn b:x", False),
    ],
)
def test_drain_leaves_out_only_the_copy_of_a_withdrawn_model(kind, script, is_rejected):
    cluster = Cluster(script, kind)
    assert cluster.copies.is_rejected(cluster.equal()) == is_rejected


@pytest.mark.parametrize(
    ("kind", "script", "wait"),
    [
        ("games", "a:x lost", REPAIR_AFTER),
        ("models", "a:x lost", REPAIR_AFTER),
        ("models", "a:x retired", 0),
        ("models", "a:x retired b:x lost", REPAIR_AFTER),
        ("models", "a:y", REPAIR_AFTER),  # No equal version is known any more.
    ],
)
def test_lost_copy_waits_while_a_holder_may_return(kind, script, wait):
    copies = Cluster(script, kind).copies
    assert [copies.poll_lost(["x"], now) for now in (0, wait + 0.001, wait + STAGGER)] == [[], [], ["x"]]


def test_time_without_a_receiver_does_not_count_as_lost():
    cluster = Cluster("a:x lost")
    cluster.is_cut_off = True
    assert [cluster.copies.poll_lost(["x"], now) for now in (0, 2 * REPAIR_AFTER)] == [[], []]


def starting(members=2, compared=False, drained=False, bucket_loading=False, seeds=(), join_failed=False):
    """Return the `CopyDetector` of a node that has started at time 0, and its catalog as a list."""
    catalog = []
    query = SimpleNamespace(
        catalog_size=lambda: len(catalog),
        alive=lambda: range(members),
        contacts=lambda: SimpleNamespace(is_settled=compared),
        is_drained=lambda: drained,
        is_bucket_loading=lambda: bucket_loading,
        seeds=lambda: seeds,
        join_failed=lambda: join_failed,
    )
    return CopyDetector("games", SimpleNamespace(name="us", query=query), 0.0), catalog


@pytest.mark.parametrize(
    ("state", "now", "is_ready"),
    [
        ({}, UNHEARD - 1, False),
        ({}, UNHEARD, True),
        ({"drained": True}, 0, True),
        ({"compared": True}, 0, True),
        ({"compared": True, "bucket_loading": True}, 0, False),
        ({"members": 1}, ALONE - 1, False),
        ({"members": 1}, ALONE, True),
        ({"members": 1, "seeds": ["a"]}, ALONE, False),
        ({"members": 1, "seeds": ["a"], "join_failed": True}, ALONE, True),
    ],
    ids=str,
)
def test_old_files_are_judged_once_the_catalog_has_arrived(state, now, is_ready):
    copies, _ = starting(**state)
    assert copies.poll_catalog(now) == is_ready


@pytest.mark.parametrize(
    ("records", "now", "is_ready"), [(10, UNHEARD, True), (1000, UNHEARD, False), (1000, MAX_WAIT, True)]
)
def test_quickly_growing_catalog_extends_the_wait_up_to_a_limit(records, now, is_ready):
    copies, catalog = starting()
    catalog.extend(range(records))
    assert copies.poll_catalog(now) == is_ready
