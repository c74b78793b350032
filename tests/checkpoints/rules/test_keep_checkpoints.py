"""The window of `keep:` for models keeps or excludes each checkpoint as a whole."""

from random import Random

import pytest

from ringgossip.checkpoints.rules.copies.keep_checkpoints import CheckpointWindow
from ringgossip.config.settings import Keep
from ringgossip.content.record import VersionAttributes
from ringgossip.content.saves import SavedFile, pack_save
from ringgossip.protocol.replicas.removal.keep_window import Dated
from tests.helpers.artifacts import Origin, manifest_of

ORIGIN = Origin()
SIZE = manifest_of(1, "").size


def versions_of(saves, *, preexisting=False):
    """Return a version for each name in these saves, which are one second apart."""
    versions = []
    for second, save in enumerate(saves, start=1):
        manifests = {name: manifest_of(1, name) for name in save.split()}
        partners = pack_save([SavedFile(name, file.root, file.size) for name, file in manifests.items()])
        for name, manifest in manifests.items():
            attrs = VersionAttributes(
                published_at=1000 * second, partners=partners[name], preexisting=preexisting
            )
            versions.append(Dated.of(ORIGIN.record(manifest, name, "models", attrs=attrs), 1000 * second))
    return versions


def window_of(versions, **limits):
    window = CheckpointWindow([Keep(kind="models", **limits)], 0)
    for version in versions:
        window.put(version.record.key, [version])
    return window


def excluded(window):
    return {record.name for record in window.beyond}


@pytest.mark.parametrize(
    ("saves", "limits", "beyond"),
    [
        (
            ["step-1/a.pt", "step-2/a.pt", "step-2/b.pt", "step-1/score"],
            {"newest": 1},
            "step-1/a.pt step-1/score",
        ),
        (["a-1.pt b-1.pt", "a-2.pt b-2.pt"], {"newest": 1}, "a-1.pt b-1.pt"),
        (["a-1.pt b-1.pt", "a-2.pt b-2.pt"], {"bytes": 3 * SIZE}, "a-1.pt b-1.pt"),
        (["a-1.pt", "b-1.pt"], {"newest": 1}, "a-1.pt"),
        (["a-1.pt a-2.pt"], {"newest": 1}, "a-1.pt"),
        (["a-1.pt config.json", "a-2.pt best.pt", "latest"], {"newest": 1}, "a-1.pt"),
        (["config.json", "model.pt optimizer.pt"], {"newest": 1}, ""),
        (
            ["old/config.json", "old/a.pt", "new/config.json", "new/a.pt"],
            {"newest": 1},
            "old/config.json old/a.pt",
        ),
        (["otter", "heron"], {"newest": 1}, "otter"),
        (["otter.pt", "heron.pt", "a-1.pt"], {"newest": 1}, "otter.pt heron.pt"),
    ],
)
def test_what_is_beyond_the_limits_in_any_order_of_arrival(saves, limits, beyond):
    versions = versions_of(saves)
    for seed in range(5):
        Random(seed).shuffle(versions)
        assert excluded(window_of(versions, **limits)) == set(beyond.split())


def test_models_that_were_only_found_together_count_singly():
    assert excluded(window_of(versions_of(["v1.pt v2.pt"], preexisting=True), newest=1)) == {"v1.pt"}


def test_collection_of_small_files_counts_singly():
    versions = versions_of([*(f"note{number}" for number in range(70)), "model.pt"])
    assert len(window_of(versions, newest=2).beyond) == 69


def test_rest_of_an_evicted_checkpoint_does_not_fit():
    versions = versions_of(["step-1/a.pt step-1/b.pt", "step-2/a.pt step-2/b.pt"])
    window = window_of(versions, bytes=3 * SIZE)
    window.put(versions[0].record.key, [])
    assert excluded(window) == {"step-1/b.pt"}


def test_window_follows_any_changes_and_reports_what_crosses():
    saves = [
        "config",
        *(f"run/a-{step}.pt run/step-{step}/b.pt run/step-{step}/c" for step in range(4)),
        "run/latest",
    ]
    versions, rng, present = versions_of(saves), Random(1), {}
    window = window_of([], newest=3)
    for _ in range(300):
        version, before = rng.choice(versions), set(window.beyond)
        present[version] = [version] * (rng.random() < 0.7)
        crossed = window.put(version.record.key, present[version])
        known = [version for version in present if present[version]]
        assert excluded(window) == excluded(window_of(known, newest=3))
        assert (before ^ set(window.beyond)) - {version.record} <= set(crossed)
