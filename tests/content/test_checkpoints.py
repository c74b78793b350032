"""What the names of checkpoints say."""

import pytest

from ringgossip.content.checkpoints import Step, checkpoint_in, last_file, numbered_folders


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


def test_numbered_folders_are_those_above_a_name():
    assert numbered_folders("run-1/saves/5/shard-2/") == ["run-1/", "run-1/saves/5/"]


@pytest.mark.parametrize(
    ("old", "new", "succeeds"),
    [
        ("loss_90_epoch_1.pt", "loss_89_epoch_2.pt", True),
        ("loss_10_epoch_9.pt", "loss_90_epoch_1.pt", False),
        ("lr9e-05_step1.pt", "lr8e-05_step2.pt", True),
        ("elo_1500.pt", "elo_1600.pt", True),
        ("epoch_1/global_step5/", "epoch_2/global_step9/", True),
        ("seed_1/global_step5/", "seed_2/global_step9/", False),
        ("ep1/global_step5/", "ep2/global_step9/", True),
        ("epoch_0_step_1/model_0/", "epoch_0_step_2/model_0/", True),
        ("step1_rank1.pt", "step2_rank0.pt", False),
        ("fold0_epoch1.pt", "fold1_epoch2.pt", False),
        ("fold0_epoch1.pt", "fold0_epoch2.pt", True),
        ("hex8_2p/step1.pt", "hex8_3p/step2.pt", False),
        ("step1_shard1.pt", "step2_shard0.pt", False),
        ("agent_5.pt", "agent_6.pt", True),
        ("step1-tmp/", "step2/", True),
        ("100/optimizer_0/", "200/optimizer_0/", True),
    ],
)
def test_successor_is_a_later_step_of_the_same_run(old, new, succeeds):
    assert Step.of("models", new).succeeds(Step.of("models", old)) == succeeds


def test_a_day_names_a_run_but_a_count_or_a_score_names_a_checkpoint():
    assert last_file("checkpoint_20250131") is None
    assert last_file("checkpoint_20200000") == last_file("model_acc_0.5") == ""
