"""Recovering what a file such as `latest` contained when an earlier step was saved."""

from types import SimpleNamespace

import pytest

from ringgossip.checkpoints.rules.mirror.resuming import earlier_pointer
from ringgossip.content.chunks import hash_chunks
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import VersionAttributes
from ringgossip.content.saves import SavedFile, pack_save
from tests.helpers.artifacts import Origin, manifest_of


def recovered(then, now):
    """`latest` contained `then` at step 900, and contains `now` at step 1000."""
    author, weights = Origin("a"), manifest_of(1)
    pointer = Manifest(len(then), weights.chunk_size, hash_chunks(memoryview(then), weights.chunk_size))
    save = pack_save([SavedFile("900/model", weights.root, 1), SavedFile("latest", pointer.root, len(then))])
    model = author.record(weights, "900/model", "models", attrs=VersionAttributes(partners=save["900/model"]))
    step = SimpleNamespace(folder="900/", files=[model])
    return earlier_pointer(now, author.record(weights, "latest", "models"), "1000/", step)


@pytest.mark.parametrize("template", [b"step-%d\n", b"step-%04d", b"run-07/iter_%07d"])
def test_pointer_is_recovered_with_its_padding(template):
    assert recovered(template % 900, template % 1000) == template % 900


def test_pointer_that_differs_in_more_than_its_step_is_unknown():
    assert recovered(b"step-900 loss=0.4", b"step-1000 loss=0.3") is None
