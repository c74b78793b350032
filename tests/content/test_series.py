import pytest

from ringgossip.content.series import Numbering, numbering_of, series_of


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        ("ckpt100.pt", "ckpt200.pt"),
        ("hex8_2p-8.pt", "hex8_2p-9.pt"),
        ("hex8_2p_epoch9.pth", "hex8_2p_epoch10.pth"),
        ("checkpoint-500/", "checkpoint-1000/"),
        ("run-1/step-5/rank0.pt", "run-1/step-6/rank1.pt"),
        ("epoch=3-step=400-val_loss=0.25.ckpt", "epoch=4-step=500-val_loss=0.21.ckpt"),
        ("val_loss=0.25-epoch=3.ckpt", "val_loss=0.21-epoch=4.ckpt"),
        ("checkpoint_epoch_5_20261201_120000.pth", "checkpoint_epoch_6_20261202_000100.pth"),
        ("epoch_2/step_9/model.pt", "epoch_3/step_1/model.pt"),
        ("rl_model_1000_steps.zip", "rl_model_2000_steps.zip"),
        ("100/model-00001-of-00002.safetensors", "200/model-00001-of-00002.safetensors"),
        ("100/__0_0.distcp", "200/__0_0.distcp"),
        ("model_100_rank0.pt", "model_200_rank0.pt"),
        ("best-0.25/", "best-0.21/"),
        ("model-3fa9c2d4.pt", "model-77ab01ce.pt"),
    ],
)
def test_paths_that_differ_in_their_step_are_one_series(earlier, later):
    assert series_of(earlier) == series_of(later)
    assert numbering_of(earlier).step != numbering_of(later).step


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("hex8_2p-8.pt", "hex8_4p-9.pt"),
        ("hex8_2p_epoch2.pth", "hex8_4p_epoch3.pth"),
        ("step-8-2p.pth", "step-9-4p.pth"),
        ("board_8_step_5.pt", "board_19_step_6.pt"),
        ("square8.pt", "square19.pt"),
        ("run-1/step-5/", "run-2/step-5/"),
        ("2027-01-04/step-5.pt", "2027-01-05/step-6.pt"),
        ("1/model_100.pt", "2/model_200.pt"),
        ("seed_1/model.pt", "seed_2/model.pt"),
        ("final/model-00001-of-00003.safetensors", "final/model-00001-of-00002.safetensors"),
    ],
)
def test_other_numbers_are_part_of_the_name(first, second):
    assert series_of(first) != series_of(second)


def test_files_of_a_step_folder_are_one_checkpoint():
    assert numbering_of("run-1/step-5/rank0.pt") == Numbering(
        series="run-1/step-*/rank*.pt", checkpoint="run-1/step-5/", step=("5",), is_labelled=True
    )


def test_path_without_a_step_is_a_series_of_its_own():
    assert numbering_of("final/hex8_2p.pt") == Numbering("final/hex8_2p.pt", "final/hex8_2p.pt")
