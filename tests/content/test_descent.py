"""Whether a later version has all that an earlier one had."""

import pytest

from ringgossip.content.descent import Descent, descent, descent_text, is_overtaken, outlasts_expiry
from ringgossip.content.record import EPOCH, VersionAttributes
from tests.helpers.artifacts import Origin, manifest_of

ORIGIN = Origin()
FIRST_RUN = VersionAttributes(published_at=1000, modified_ns=900 * 10**6).resumed(0)
OFFLOADED = {"attrs": FIRST_RUN._replace(offloaded=True)}
SAME_CONTENT = {"root": manifest_of(1, "earlier").root}
NEW_FOLDER = {"store": b"store--2"}
NEW_EPOCH = {"metadata": {EPOCH: 50}}
LEFTOVER = {"attrs": VersionAttributes(published_at=2000, modified_ns=10**6, preexisting=True)}


def restarted_after(*sequences):
    attrs = FIRST_RUN
    for sequence in sequences:
        attrs = attrs._replace(published_at=attrs.published_at + 1).resumed(sequence)
    return {"attrs": attrs}


def games(**counts):
    return {"metadata": {f"games_{which}": count for which, count in counts.items()}}


def pair(kind, earlier, later):
    """Versions 5 and 50 of one artifact, with these changes."""
    common = {"kind": kind, "attrs": FIRST_RUN}
    return (
        ORIGIN.record(manifest_of(1, "earlier"), **common | {"sequence": 5} | earlier),
        ORIGIN.record(manifest_of(1, "later"), **common | {"sequence": 50} | later),
    )


@pytest.mark.parametrize(
    ("kind", "earlier", "later", "expected"),
    [
        ("games", games(total=3), games(total=3), Descent.CONTINUES),
        ("games", games(total=3), games(total=2), Descent.FEWER_GAMES),
        ("games", games(total=3), {}, Descent.FEWER_GAMES),
        ("games", games(total=3, completed=1), games(total=2, completed=1), Descent.CONTINUES),
        ("games", games(total=3, completed=2), games(total=9, completed=1), Descent.FEWER_GAMES),
        ("games", {}, NEW_EPOCH, Descent.NEW_EPOCH),
        ("games", {}, NEW_EPOCH | NEW_FOLDER | SAME_CONTENT, Descent.CONTINUES),
        ("games", {}, NEW_FOLDER, Descent.OTHER_FOLDER),
        ("games", {}, {"sequence": 5}, Descent.OTHER_FOLDER),
        ("games", {}, restarted_after(5, 9), Descent.CONTINUES),
        ("games", {}, restarted_after(4, 9), Descent.FORKED),
        ("games", {}, restarted_after(4) | NEW_EPOCH, Descent.RESTORED),
        ("games", {}, restarted_after(*range(10, 18)), Descent.CONTINUES),
        ("games", {}, restarted_after(*range(10, 19)), Descent.UNKNOWN),
        ("files", games(total=3), {}, Descent.CONTINUES),
        ("files", {}, NEW_FOLDER, Descent.OTHER_FOLDER),
        ("files", {}, restarted_after(4), Descent.OTHER_FOLDER),
        ("models", {}, NEW_FOLDER, Descent.CONTINUES),
        ("models", {}, LEFTOVER, Descent.CONTINUES),
        ("models", {}, LEFTOVER | NEW_FOLDER, Descent.OLDER_FILE),
        ("models", {}, {"sequence": 5}, Descent.CONTINUES),
        ("models", {}, {"sequence": 5, "attrs": VersionAttributes(versions=2)}, Descent.OTHER_FOLDER),
        ("models", {}, {"sequence": 5} | restarted_after(4), Descent.OTHER_FOLDER),
        ("models", {}, restarted_after(4), Descent.CONTINUES),
        ("models", OFFLOADED, OFFLOADED, Descent.OFFLOADED),
        ("models", OFFLOADED, SAME_CONTENT, Descent.OFFLOADED),
        ("models", OFFLOADED, OFFLOADED | SAME_CONTENT, Descent.CONTINUES),
        ("npz", games(total=3), games(total=2), Descent.FEWER_GAMES),
    ],
)
def test_descent(kind, earlier, later, expected):
    assert descent(*pair(kind, earlier, later)) is expected


@pytest.mark.parametrize(
    ("kind", "earlier", "later", "text"),
    [
        ("games", {}, {}, ""),
        ("games", games(completed=50), games(completed=3), "it has 3 completed games, not 50"),
        ("games", games(total=300), {}, "it has an unknown number of games, not 300"),
        ("games", {}, NEW_EPOCH, "its file was truncated, replaced or rewritten"),
        ("games", {}, NEW_EPOCH | NEW_FOLDER, "its origin published it from another data folder"),
        (
            "games",
            {},
            restarted_after(*range(10, 19)),
            "its origin has restarted too often since to rule out a restore",
        ),
        ("models", OFFLOADED, {}, "the earlier file was offloaded"),
        ("models", {}, LEFTOVER | NEW_FOLDER, "its origin published an older file from another data folder"),
    ],
)
def test_text_names_the_cause(kind, earlier, later, text):
    assert descent_text(*pair(kind, earlier, later)) == text


def test_only_a_new_epoch_of_a_new_data_folder_overtakes_a_download():
    assert is_overtaken(*pair("games", {}, NEW_EPOCH | NEW_FOLDER))
    assert not is_overtaken(*pair("games", {}, NEW_EPOCH))
    assert not is_overtaken(*pair("games", {}, NEW_FOLDER))


def test_offloaded_version_outlasts_only_the_expiry_of_another_file():
    assert outlasts_expiry(*pair("models", OFFLOADED, {}))
    assert not outlasts_expiry(*pair("models", OFFLOADED, SAME_CONTENT))
    assert not outlasts_expiry(*pair("models", {}, {}))
