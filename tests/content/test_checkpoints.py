"""What the names of checkpoints say."""

import pytest

from ringgossip.content.checkpoints import last_file
from ringgossip.content.counted import checkpoint_in


@pytest.mark.parametrize(
    ("name", "checkpoint"),
    [
        ("run-1/step-5.pth", "run-1/step-5.pth"),
        ("run-1/model_5.pth", "run-1/model_5.pth"),
        ("run-1/checkpoint-5/", "run-1/checkpoint-5"),
        ("run-1/checkpoint-5/rng_state_0.pth", "run-1/checkpoint-5"),
        ("version_1/checkpoints/epoch=5.ckpt", "version_1/checkpoints/epoch=5.ckpt"),
        ("run-1/", "run-1"),
        ("run-1/optimizer.pt", "run-1"),
        ("run-1/model-00001-of-00002.safetensors", "run-1"),
        ("epoch-5/model_1.safetensors", "epoch-5"),
        ("epoch-5/global_step9/optimizer.pt", "epoch-5"),
        ("v5/model_1.safetensors", "v5"),
    ],
)
def test_folder_is_one_checkpoint_unless_the_names_show_a_run(name, checkpoint):
    assert checkpoint_in(name.partition("/")[0], name) == checkpoint


def test_a_day_names_a_run_but_a_count_or_a_score_names_a_checkpoint():
    assert last_file("checkpoint_20250131") is None
    assert last_file("checkpoint_20200000") == last_file("model_acc_0.5") == ""
