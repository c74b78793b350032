"""Which series a first `wait --after` follows."""

from types import SimpleNamespace

import pytest

from ringgossip.checkpoints.rules.catalog.recent import Checkpoint
from ringgossip.checkpoints.rules.following import Candidate, Models
from ringgossip.content.loading import locate
from ringgossip.errors import UsageError


def models(saves, deleted=None):
    """`saves` has the paths, the oldest first, one a minute. `PATH=OTHER` is a copy, and `-` a pause."""
    candidates = []
    for minute, word in enumerate(saves.split()):
        name, _, original = word.partition("=")
        if name != "-":
            file = SimpleNamespace(
                name=name, root=(original or name).encode(), metadata={}, is_overwritten=False
            )
            checkpoint = Checkpoint(name, (60_000 * (minute + 1), (), 0))
            candidates.append(
                Candidate(locate(name), "", checkpoint, [file], is_listed=True, is_delivered=True)
            )
    return Models(candidates[::-1], (deleted or {}).get)


def first(saves, deleted=None):
    found = models(saves, deleted)
    return found.checkpoints_of(found.series_to_follow(None, lambda _: False))[0].location.path


@pytest.mark.parametrize(
    ("saves", "path"),
    [
        ("a/step-8.pt a/step-9.pt b/step-1.pt", "b/step-1.pt"),
        ("a/step-1.pt a/step-2.pt b/step-1.pt b/step-2.pt", "b/step-2.pt"),
        ("a/step-1.pt b/step-1.pt a/step-2.pt - - - - - - b/step-2.pt b/step-3.pt", "b/step-3.pt"),
        ("actor-1.pt critic-1.pt actor-2.pt", "actor-2.pt"),
        ("step-1.pt step-2.pt old/step-1.pt=step-1.pt", "step-2.pt"),
        ("step-1.pt old/step-1.pt=step-1.pt step-2.pt old/step-2.pt=step-2.pt", "step-2.pt"),
        ("step-1/a.pt step-2/a.pt step-1-backup/b.pt", "step-2"),
        ("step-1.pt step-2.pt step-3.pt=step-1.pt", "step-3.pt"),
        ("step-1.pt step-2.pt final.pt=step-2.pt", "final.pt"),
        ("step-1.pt step-2.pt final.pt=step-1.pt", "step-2.pt"),
        ("run/step-1/model.pt run/model.safetensors", "run/model.safetensors"),
        ("step-1.pt best.pt", "step-1.pt"),
        ("rl_model_1_steps.zip evaluations.npz", "rl_model_1_steps.zip"),
        ("best_model.zip evaluations.npz", "best_model.zip"),
        ("model.pt optimizer.pt", "model.pt"),
        ("net1.pt net2.pt net3.pt", "net3.pt"),
    ],
)
def test_first_call_takes(saves, path):
    assert first(saves) == path


@pytest.mark.parametrize(
    ("saves", "deleted"),
    [
        ("a/step-1.pt b/step-1.pt", None),
        ("a/step-1.pt b/step-1.pt a/step-2.pt", None),
        ("a/step-1.pt b/step-7.pt a/step-2.pt a/step-3.pt b/step-8.pt a/step-4.pt a/step-5.pt", None),
        ("b/step-50.pt a/step-51.pt", {"a/step-*.pt": 1}),
    ],
)
def test_first_call_fails_for_series_that_are_saved_in_turn(saves, deleted):
    with pytest.raises(UsageError, match=r"a/step-\*.pt and b/step-\*.pt"):
        first(saves, deleted)


@pytest.mark.parametrize(
    ("later", "is_taken"),
    [
        ("actor.pt", True),
        ("actor-final.pt", True),
        ("final.pt", True),
        ("critic-final.pt", False),
        ("last.pt", False),
    ],
)
def test_only_a_final_model_follows_a_series(later, is_taken):
    newest = models(f"actor-1.pt {later}").checkpoints_of("actor-*.pt")[0]
    assert (newest.location.path == later) == is_taken


def test_worker_goes_from_the_initial_policy_to_its_steps():
    found = models("out/model.safetensors out/checkpoint-1/model.safetensors")
    assert found.series_to_follow("out", lambda _: False) == "out/checkpoint-*"


def test_numbers_inside_words_make_a_series_from_the_third_name():
    assert models("square8.pt square19.pt").series_with_files() == ["square19.pt", "square8.pt"]
    assert models("net1.pt net2.pt net3.pt").series_with_files() == ["net*.pt"]
