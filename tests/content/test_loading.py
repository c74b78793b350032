"""What a loader opens, by the names that public programs write."""

import pytest

from ringgossip.content.loading import Shape, identity_of, is_same_model, locate, matched_path

FILE, FOLDER, TREE = Shape.FILE, Shape.FOLDER, Shape.TREE
LISTED = {
    "policy/config.json",
    "lora/adapter_config.json",
    "Qwen2.5-0.5B/config.json",
    "pipe/model_index.json",
}


@pytest.mark.parametrize(
    ("name", "path", "shape", "series", "step"),
    [
        ("run-1/step-5/actor/model.pt", "run-1/step-5", TREE, "run-1/step-*", 5),
        ("checkpoint-500/", "checkpoint-500", TREE, "checkpoint-*", 500),
        ("sync_2/adapter_model.safetensors", "sync_2", TREE, "sync_*", 2),
        ("2027-01-05/ckpt/last.ckpt", "2027-01-05/ckpt/last.ckpt", FILE, "*-*-*/ckpt/last.ckpt", 5),
        ("epoch=3-step=400-loss=0.25.ckpt", None, FILE, "epoch=*-step=*-loss=*.ckpt", 400),
        ("rl_model_10000_steps.zip", None, FILE, "rl_model_*_steps.zip", 10000),
        ("epoch-3-of-10.pt", None, FILE, "epoch-*-of-10.pt", 3),
        ("ppo__1799217300/ppo.pt", None, FILE, "ppo__*/ppo.pt", 1799217300),
        ("policy_v2.pt", None, FILE, "policy_v*.pt", 2),
        ("canonical_hex8_2p.pth", None, FILE, "canonical_hex8_2p.pth", None),
        ("policy/model.safetensors", "policy", FOLDER, "policy", None),
        ("policy/model-00001-of-00003.safetensors", "policy", FOLDER, "policy", None),
        ("lora/adapter_model.safetensors", "lora", FOLDER, "lora", None),
        ("Qwen2.5-0.5B/model.safetensors", "Qwen2.5-0.5B", FOLDER, "Qwen2.5-0.5B", None),
        ("bare/model.safetensors", None, FILE, "bare", None),
        ("pipe/unet/diffusion_pytorch_model.safetensors", "pipe", TREE, "pipe", None),
        ("dcp/__0_0.distcp", "dcp", FOLDER, "dcp", None),
        ("llama-00001-of-00002.gguf", None, FILE, "llama.gguf", None),
    ],
)
def test_location(name, path, shape, series, step):
    assert locate(name, LISTED.__contains__)[:4] == (path or name, shape, series, step)


@pytest.mark.parametrize(
    ("path", "chosen", "matched"),
    [
        ("actor/step-5/model.pt", "actor", "actor"),
        ("step-5/actor/model.pt", "actor/", "step-5/actor"),
        ("runs/exp1/model.pt", "./runs/exp1", "runs/exp1"),
        ("actor-5.pt", "actor", "actor-5.pt"),
        ("actor_step5.pt", "actor", "actor_step5.pt"),
        ("actor_final.pt", "actor", "actor_final.pt"),
        ("actor.pt", "actor", "actor.pt"),
        ("ppo_actor_5.pt", "*actor*", "ppo_actor_5.pt"),
        ("actor_ref/model.pt", "actor", None),
        ("exp10/model.pt", "exp1", None),
        ("run-2/model.pt", "run", None),
        ("model.safetensors", ".", ""),
    ],
)
def test_name_chooses_whole_components(path, chosen, matched):
    assert matched_path(path, chosen) == matched


@pytest.mark.parametrize(
    ("name", "other", "is_same"),
    [
        ("model-rank0.pt", "model-rank1.pt", True),
        ("model.onnx", "model.onnx.data", True),
        ("model-00001-of-00002.bin", "model-00002-of-00002.bin", True),
        ("model-00001-of-00002.bin", "model-00002-of-00003.bin", False),
        ("model-00001-of-00002.safetensors", "model.safetensors", False),
        ("hex8_2p.pth", "hex8_4p.pth", False),
    ],
)
def test_files_of_one_model(name, other, is_same):
    assert is_same_model(name, other) == is_same


def test_identity_depends_on_names_and_contents_but_not_on_their_order():
    files = [("config.json", b"1"), ("model.pt", b"2")]
    others = [[files[1]], [files[0], ("model.pt", b"3")], [files[0], ("actor.pt", b"2")]]
    assert identity_of(files) == identity_of(files[::-1])
    assert identity_of(files) not in map(identity_of, others)
