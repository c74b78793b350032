"""How twelve more public programs save, chosen before any was tried. `replay.py` has the form.

Each says in its own words what one save of a public program does; addresses are on github.com, with the
commit read. Settings are the program's defaults unless named; rotation keeps few enough to show in five
saves. Files whose bytes are the same in every save are made once, in ../same, and copied from there. Ranks
that write at the same time write in turn here. The safetensors library is taken to write in place. Sizes
and the names of logs are invented.
"""

BEST = {1: 0, 2: 1, 4: 2, 6: 4}  # the saves that set a record, with scores of 60, 70, 65, 80, 75 and 90
OUSTED = {3: 1, 4: 3, 5: 2, 6: 5}  # with those scores, the save that each one pushes out of the best two
EVENTS = "events.out.tfevents.1768471200.host.4242.0"


class accelerate:
    """huggingface/accelerate@0009372 src/accelerate/accelerator.py, checkpointing.py; automatic names and
    total_limit=1. Deletes the only checkpoint BEFORE it fills the next folder, in place. Loads the highest
    folder, and gets along without the random states."""

    def save(n):
        name = f"checkpoints/checkpoint_{n - 1}"
        yield "remove", f"checkpoints/checkpoint_{n - 2}"
        yield "write", f"{name}/model.safetensors", "safetensors", 200
        yield "write", f"{name}/optimizer.bin", "torch", 400
        yield "write", f"{name}/scheduler.bin", "torch", 1
        yield "write", f"{name}/random_states_0.pkl", "torch", 14

    def resume(folder):
        found = folder.highest(r"checkpoints/checkpoint_(?P<n>\d+)")
        needed = "model.safetensors", "optimizer.bin", "scheduler.bin"
        return found and [f"{found[0]}/{name}" for name in needed]


class deepspeed:
    """microsoft/DeepSpeed@0179d58 deepspeed/runtime/engine.py; ZeRO stage 2, two ranks. A folder for each
    step, in place; a conversion script is copied to the top each time, and the text file `latest` is
    overwritten last. No rotation. Loads the folder that `latest` names."""

    parts = {
        "mp_rank_00_model_states.pt": 150,
        "zero_pp_rank_0_mp_rank_00_optim_states.pt": 300,
        "zero_pp_rank_1_mp_rank_00_optim_states.pt": 300,
    }

    def setup():
        yield "write", "../same/zero_to_fp32.py", "yaml", 25

    def save(n):
        tag = f"global_step{1000 * n}"
        for name, size in deepspeed.parts.items():
            yield "write", f"{tag}/{name}", "torch", size
        yield "copy", "../same/zero_to_fp32.py", "zero_to_fp32.py"
        yield "put", "latest", tag

    def resume(folder):
        tag = folder.text("latest")
        return folder.named("latest") and ["latest", *(f"{tag}/{name}" for name in deepspeed.parts)]


class espnet:
    """espnet/espnet@004a54c espnet2/train/trainer.py; keep_nbest_models=1, one criterion, no attention
    plots. Redraws its charts, overwrites checkpoint.pth, writes the epoch's weights, and remakes one or two
    relative symlinks. Then all weights but the newest and the best go. Loads checkpoint.pth."""

    logs = "train.log", f"tensorboard/train/{EVENTS}", f"tensorboard/valid/{EVENTS}"

    def setup():
        yield "write", "config.yaml", "yaml", 6

    def save(n):
        yield "write", "images/loss.png", "raw", 25
        yield "write", "images/acc.png", "raw", 25
        yield "write", "checkpoint.pth", "torch", 500
        yield "write", f"{n}epoch.pth", "torch", 170
        for link in ["latest.pth"] + ["valid.acc.best.pth"] * (n in BEST):
            yield "remove", link
            yield "symlink", f"{n}epoch.pth", link
        for old in range(1, n):
            if old != max(best for best in BEST if best <= n):
                yield "remove", f"{old}epoch.pth"

    def resume(folder):
        return folder.named("checkpoint.pth")


class hf_trainer:
    """huggingface/transformers@000945a src/transformers/trainer.py; save_total_limit=2, no tokenizer. Fills
    checkpoint-N in place, trainer_state.json last, then rotates. Loads the highest folder, complete or not.
    It needs the weights and the state; optimizer and scheduler are read only if both are there."""

    logs = (f"runs/Jan15_10-00-00_host/{EVENTS}",)

    def setup():
        yield "write", "../same/config.json", "json", 1
        yield "write", "../same/generation_config.json", "json", 1
        yield "write", "../same/training_args.bin", "torch", 5

    def save(n):
        step = f"checkpoint-{500 * n}"
        yield "copy", "../same/config.json", f"{step}/config.json"
        yield "copy", "../same/generation_config.json", f"{step}/generation_config.json"
        yield "write", f"{step}/model.safetensors", "safetensors", 200
        yield "copy", "../same/training_args.bin", f"{step}/training_args.bin"
        yield "write", f"{step}/optimizer.pt", "torch", 400
        yield "write", f"{step}/scheduler.pt", "torch", 1
        yield "write", f"{step}/rng_state.pth", "torch", 14
        yield "write", f"{step}/trainer_state.json", "json", n
        yield "remove", f"checkpoint-{500 * (n - 2)}"

    def resume(folder):
        if not (found := folder.highest(r"checkpoint-(?P<n>\d+)")):
            return None
        names = ["model.safetensors", "trainer_state.json"]
        for group in ["config.json"], ["optimizer.pt", "scheduler.pt"], ["rng_state.pth"]:
            if all(f"{found[0]}/{name}" in folder.files for name in group):
                names += group
        return [f"{found[0]}/{name}" for name in names]


class katago:
    """lightvector/KataGo@02fca11 python/train.py; two older copies in place of four, exports elsewhere.
    Moves the older copies one number up, copies the present checkpoint to number 0, and only then writes
    the new one beside it and renames it. Loads checkpoint.ckpt, and refuses to start if only older copies
    exist."""

    logs = "train0.log", "metrics_train.json", "metrics_val.json"

    def save(n):
        if n > 2:
            yield "rename", "checkpoint_prev0.ckpt", "checkpoint_prev1.ckpt"
        if n > 1:
            yield "copy", "checkpoint.ckpt", "checkpoint_prev0.ckpt"
        yield "write", "checkpoint.ckpt.tmp", "torch", 400
        yield "rename", "checkpoint.ckpt.tmp", "checkpoint.ckpt"

    def resume(folder):
        any_of = folder.named("checkpoint.ckpt", "checkpoint_prev0.ckpt", "checkpoint_prev1.ckpt")
        return any_of and ["checkpoint.ckpt"]


class lightning:
    """Lightning-AI/pytorch-lightning@003fe24 src/lightning/pytorch/callbacks/model_checkpoint.py, @043c381
    src/lightning/fabric/utilities/cloud_io.py; save_top_k=2 and save_last. Each file is staged outside the
    folder (taken to be on the same disk) and moved in: the epoch's, and after the third best has gone,
    last.ckpt, which is saved anew. Loads last.ckpt."""

    logs = (f"version_0/{EVENTS}",)

    def setup():
        yield "write", "version_0/hparams.yaml", "yaml", 1

    def save(n):
        name = lambda n: f"version_0/checkpoints/epoch={n - 1}-step={500 * n}.ckpt"
        yield "write", "../scratch/staged", "torch", 400
        yield "rename", "../scratch/staged", name(n)
        if n in OUSTED:
            yield "remove", name(OUSTED[n])
        yield "write", "../scratch/staged", "torch", 400
        yield "rename", "../scratch/staged", "version_0/checkpoints/last.ckpt"

    def resume(folder):
        return folder.named("version_0/checkpoints/last.ckpt")


class save_pretrained:
    """huggingface/transformers@040ba14 src/transformers/modeling_utils.py, called on the same folder each
    time; three shards. Overwrites the settings, each shard and the index, in that order. Only the shards
    get new bytes, and no name changes. Loading needs config.json, the index and all shards."""

    shards = [f"model-{i:05d}-of-00003.safetensors" for i in (1, 2, 3)]
    index = "model.safetensors.index.json"

    def setup():
        yield "write", "../same/config.json", "json", 1
        yield "write", "../same/generation_config.json", "json", 1
        yield "write", "../same/index.json", "json", 24

    def save(n):
        yield "copy", "../same/config.json", "config.json"
        yield "copy", "../same/generation_config.json", "generation_config.json"
        for name, size in zip(save_pretrained.shards, (300, 300, 200)):
            yield "write", name, "safetensors", size
        yield "copy", "../same/index.json", save_pretrained.index

    def resume(folder):
        return folder.named("config.json", save_pretrained.index, *save_pretrained.shards)


class tf_manager:
    """tensorflow/tensorflow@3daebe8 tensorflow/python/checkpoint/checkpoint_management.py, @06ab629
    functional_saver.py; also tensor_bundle.cc and file_io.py. max_to_keep=2. Data and index are made in a
    temporary folder; the data is moved out, the final index written in place. The text file `checkpoint` is
    replaced by renaming, before the rotation and again after it. Loads the prefix on its first line."""

    data = ".data-00000-of-00001"

    def state(n, oldest, turn):
        kept = range(max(1, oldest), n + 1)
        lines = [f'model_checkpoint_path: "ckpt-{n}"']
        lines += [f'all_model_checkpoint_paths: "ckpt-{i}"' for i in kept]
        lines += [f"all_model_checkpoint_timestamps: {1768471200 + 600 * i}.25" for i in kept]
        temporary = f"checkpoint.tmp{0x9E3779B97F4A7C15F39CC0605CEDC835 * (2 * n + turn) % 16**32:032x}"
        yield "put", temporary, "\n".join(lines) + "\nlast_preserved_timestamp: 1768471199.25\n"
        yield "rename", temporary, "checkpoint"

    def save(n):
        part, data = f"ckpt-{n}_temp/part-00000-of-00001", tf_manager.data
        for ending, size in (data, 400), (".index", 2):
            temporary = f"{part}{ending}.tempstate{0x9E3779B97F4A7C15 * (n + size) % 2**64}"
            yield "write", temporary, "raw", size
            yield "rename", temporary, part + ending
        yield "rename", part + data, f"ckpt-{n}{data}"
        yield "write", f"ckpt-{n}.index", "raw", 2
        yield "remove", f"ckpt-{n}_temp"
        yield from tf_manager.state(n, n - 2, 0)
        yield "remove", f"ckpt-{n - 2}.index"
        yield "remove", f"ckpt-{n - 2}{data}"
        yield from tf_manager.state(n, n - 1, 1)

    def resume(folder):
        prefix = folder.text("checkpoint").partition('"')[2].partition('"')[0]
        return folder.named("checkpoint") and ["checkpoint", prefix + ".index", prefix + tf_manager.data]


class timm:
    """huggingface/pytorch-image-models@069c802 timm/utils/checkpoint_saver.py, max_history=2. Writes a
    temporary file, deletes last.pth.tar and renames the new one to that. The third best goes; the epoch's
    name and, after a record, model_best become HARD LINKS to it. The user names the checkpoint: the
    last."""

    def setup():
        yield "write", "args.yaml", "yaml", 3

    def save(n):
        yield "append", "summary.csv"
        yield "write", "tmp.pth.tar", "torch", 400
        yield "remove", "last.pth.tar"
        yield "rename", "tmp.pth.tar", "last.pth.tar"
        if n in OUSTED:
            yield "remove", f"checkpoint-{OUSTED[n] - 1}.pth.tar"
        yield "link", "last.pth.tar", f"checkpoint-{n - 1}.pth.tar"
        if n in BEST:
            yield "remove", "model_best.pth.tar"
            yield "link", "last.pth.tar", "model_best.pth.tar"

    def resume(folder):
        return folder.named("last.pth.tar")


class torchtitan:
    """pytorch/torchtitan@006d4ed torchtitan/components/checkpoint.py, pytorch/pytorch@00fbfd2
    torch/distributed/checkpoint/filesystem.py; two ranks, keep_latest_k=2. One file for each rank, in
    place; the hidden .metadata is renamed into place last. Rotates afterwards. Loads the highest step that
    has .metadata."""

    logs = (f"tb/20260115-1000/{EVENTS}",)

    def save(n):
        step = f"checkpoint/step-{500 * n}"
        yield "write", f"{step}/__0_0.distcp", "distcp", 300
        yield "write", f"{step}/__1_0.distcp", "distcp", 300
        yield "write", f"{step}/.metadata.tmp", "pickle", 30
        yield "rename", f"{step}/.metadata.tmp", f"{step}/.metadata"
        yield "remove", f"checkpoint/step-{500 * (n - 2)}"

    def resume(folder):
        found = folder.highest(r"(checkpoint/step-(?P<n>\d+))/\.metadata")
        return found and [found[0], f"{found[1]}/__0_0.distcp", f"{found[1]}/__1_0.distcp"]


class ultralytics:
    """ultralytics/ultralytics@0001630 ultralytics/engine/trainer.py. Adds a row to its table, overwrites
    last.pt and, after a record, best.pt with the same bytes. No rotation. Loads last.pt."""

    def setup():
        yield "write", "args.yaml", "yaml", 2
        yield "write", "labels.jpg", "raw", 100
        for batch in range(3):
            yield "write", f"train_batch{batch}.jpg", "raw", 100

    def save(n):
        yield "append", "results.csv"
        yield "write", "weights/last.pt", "torch", 400
        if n in BEST:
            yield "copy", "weights/last.pt", "weights/best.pt"

    def resume(folder):
        return folder.named("weights/last.pt")


class vits:
    """jaywalnut310/vits@1087a47 train_ms.py, @0046d85 utils.py. The generator, then the discriminator, in
    place; no rotation. Loads the highest of each kind, without checking that the two numbers agree."""

    logs = "train.log", EVENTS, f"eval/{EVENTS}"

    def setup():
        yield "write", "config.json", "json", 2
        yield "put", "githash", "0123456789abcdef0123456789abcdef01234567"

    def save(n):
        yield "write", f"G_{1000 * (n - 1)}.pth", "torch", 300
        yield "write", f"D_{1000 * (n - 1)}.pth", "torch", 400

    def resume(folder):
        found = {kind: folder.highest(kind + r"_(?P<n>\d+)\.pth") for kind in "GD"}
        return [f[0] if f else f"{kind}_*.pth" for kind, f in found.items() if any(found.values())]
