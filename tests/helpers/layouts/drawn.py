"""How twelve public programs save, drawn by lot from a larger set. `replay.py` has the form.

Each says in its own words what one save of a public program does; addresses are on github.com, with the
commit read. Settings are the program's defaults, except that rotation, where there is one, keeps few enough
to show in five saves.
"""

SCORE = {1: 60, 2: 70, 3: 65, 4: 80, 5: 75, 6: 90}
BEST = {1: 0, 2: 1, 4: 2, 6: 4}  # the saves that set a record, each with the record before it
EVENTS = "events.out.tfevents.1768471200.host.4242.0"


class alpha_zero_general:
    """suragnair/alpha-zero-general@01f667a Coach.py, main.py. All in place, no rotation. Loads
    best.pth.tar."""

    def save(n):
        yield "write", f"checkpoint_{n - 1}.pth.tar.examples", "pickle", 60 * n
        yield "write", "temp.pth.tar", "torch", 200
        if n in BEST:
            yield "write", f"checkpoint_{n}.pth.tar", "torch", 200
            yield "write", "best.pth.tar", "torch", 200

    def resume(folder):
        return folder.named("best.pth.tar")


class detectron2:
    """facebookresearch/fvcore@002706f fvcore/common/checkpoint.py. The model in place, then a pointer; no
    rotation."""

    logs = "log.txt", "metrics.json", EVENTS

    def setup():
        yield "write", "config.yaml", "yaml", 6

    def save(n):
        name = f"model_{5000 * n - 1:07d}.pth"
        yield "write", name, "torch", 400
        yield "put", "last_checkpoint", name

    def resume(folder):
        return folder.named("last_checkpoint") and ["last_checkpoint", folder.text("last_checkpoint")]


class fairseq:
    """facebookresearch/fairseq@3d262bb fairseq/checkpoint_utils.py, --keep-last-epochs 2. The epoch's file
    is renamed into place, and then copied over the fixed names. Rotates afterwards."""

    def save(n):
        name = f"checkpoint{n}.pt"
        yield "write", name + ".tmp", "torch", 400
        yield "rename", name + ".tmp", name
        if n in BEST:
            yield "copy", name, "checkpoint_best.pt"
        yield "copy", name, "checkpoint_last.pt"
        yield "remove", f"checkpoint{n - 2}.pt"

    def resume(folder):
        return folder.named("checkpoint_last.pt")


class keras_backup:
    """keras-team/keras@0216d09 keras/src/callbacks/backup_and_restore.py, without the second copy (later
    the option double_checkpoint). Overwrites the weights, then the epoch. Without the second file it loads
    the weights alone."""

    def save(n):
        yield "write", "latest.weights.h5", "hdf5", 300
        yield "put", "training_metadata.json", f'{{"epoch": {n}, "batch": 0}}'

    def resume(folder):
        return folder.named("latest.weights.h5", "training_metadata.json") and [
            "latest.weights.h5",
            *folder.named("training_metadata.json"),
        ]


class litgpt:
    """Lightning-AI/litgpt@2685705 litgpt/pretrain.py, utils.py; one device. Fabric stages the model outside
    the folder and moves it in; settings and copies of the tokenizer follow. No rotation. Loads the .pth of
    the highest step."""

    logs = (f"logs/tensorboard/version_0/{EVENTS}",)
    copied = {
        "config.json": 1,
        "generation_config.json": 1,
        "tokenizer.json": 100,
        "tokenizer_config.json": 1,
    }

    def setup():
        for name, size in litgpt.copied.items():
            yield "write", f"../tokenizer/{name}", "json", size

    def save(n):
        step = f"step-{1000 * n:08d}"
        yield "write", "../scratch/staged", "torch", 500
        yield "rename", "../scratch/staged", f"{step}/lit_model.pth"
        yield "write", f"{step}/hyperparameters.yaml", "yaml", 1
        for name in litgpt.copied:
            yield "copy", f"../tokenizer/{name}", f"{step}/{name}"
        yield "write", f"{step}/model_config.yaml", "yaml", 1

    def resume(folder):
        found = folder.highest(r"step-(?P<n>\d+)/[^/]*\.pth")
        return found and [found[0]]


class mmengine:
    """open-mmlab/mmengine@2543429 mmengine/hooks/checkpoint_hook.py, max_keep_ckpts=2 and save_best.
    Deletes BEFORE it saves, in place. The pointer holds an absolute path (taken to be the same on all
    machines). After a record it replaces the best file, deleting first, and writes the epoch's file and the
    pointer once more."""

    logs = (
        "20260115_100000/20260115_100000.log",
        "20260115_100000/vis_data/scalars.json",
        "20260115_100000/vis_data/20260115_100000.json",
    )

    def setup():
        yield "write", "resnet50.py", "yaml", 6
        yield "copy", "resnet50.py", "20260115_100000/vis_data/config.py"

    def save(n):
        epoch = (
            ("write", f"epoch_{n}.pth", "torch", 400),
            ("put", "last_checkpoint", f"{{root}}/epoch_{n}.pth"),
        )
        yield "remove", f"epoch_{n - 2}.pth"
        yield from epoch
        if n in BEST:
            yield "remove", f"best_accuracy_top1_epoch_{BEST[n]}.pth"
            yield "write", f"best_accuracy_top1_epoch_{n}.pth", "torch", 200
            yield from epoch

    def resume(folder):
        return folder.named("last_checkpoint") and [
            "last_checkpoint",
            folder.text("last_checkpoint").split("/")[-1],
        ]


class muzero_general:
    """werner-duvaud/muzero-general@0825bd5 shared_storage.py, muzero.py. One torch file with its own
    ending, in place."""

    logs = (EVENTS,)

    def save(n):
        yield "write", "model.checkpoint", "torch", 300

    def resume(folder):
        return folder.named("model.checkpoint")


class nanogpt:
    """karpathy/nanoGPT@0031515 train.py. One file, in place."""

    def save(n):
        yield "write", "ckpt.pt", "torch", 500

    def resume(folder):
        return folder.named("ckpt.pt")


class olmo:
    """allenai/OLMo@59a53e3 olmo/train.py, checkpoint.py, util.py; two ranks, keeps 2. Fills stepN-tmp,
    renames it, remakes the symlink `latest`, then rotates. Loads the highest folder stepN."""

    logs = "data-indices/rank0.tsv.gz", "data-indices/rank1.tsv.gz"

    def setup():
        yield "write", "config.yaml", "yaml", 5

    def save(n):
        step = f"step{1000 * n}"
        yield "write", f"{step}-tmp/rank0.pt", "torch", 300
        yield "write", f"{step}-tmp/rank1.pt", "torch", 300
        yield "copy", "config.yaml", f"{step}-tmp/config.yaml"
        yield "rename", f"{step}-tmp", step
        yield "remove", "latest"
        yield "symlink", step, "latest"
        yield "remove", f"step{1000 * (n - 2)}"

    def resume(folder):
        found = folder.highest(r"step(?P<n>\d+)")
        return found and [f"{found[0]}/rank0.pt", f"{found[0]}/rank1.pt"]


class sample_factory:
    """alex-petrenko/sample-factory@1894bd1 sample_factory/algo/learning/learner.py. Writes checkpoint_temp,
    renames it, keeps 2; the same for one best file. Loads the last checkpoint_* in alphabetical order,
    which may be checkpoint_temp."""

    logs = "sf_log.txt", f".summary/0/{EVENTS}"

    def setup():
        yield "write", "config.json", "json", 4
        yield "write", "git.diff", "yaml", 1

    def save(n):
        steps = lambda n: f"{978 * n:09d}_{4005888 * n}"
        best = lambda n: f"checkpoint_p0/best_{steps(n)}_reward_{SCORE.get(n, 0) / 7:.3f}.pth"
        yield "write", "checkpoint_p0/checkpoint_temp", "torch", 300
        yield "rename", "checkpoint_p0/checkpoint_temp", f"checkpoint_p0/checkpoint_{steps(n)}.pth"
        yield "remove", f"checkpoint_p0/checkpoint_{steps(n - 2)}.pth"
        if n in BEST:
            yield "write", "checkpoint_p0/best_temp", "torch", 300
            yield "rename", "checkpoint_p0/best_temp", best(n)
            yield "remove", best(BEST[n])

    def resume(folder):
        return sorted(path for path in folder.files if path.startswith("checkpoint_p0/checkpoint_"))[-1:]


class sb3:
    """DLR-RM/stable-baselines3@e05d2db stable_baselines3/common/callbacks.py: CheckpointCallback with the
    replay buffer and VecNormalize, then EvalCallback. All in place, no rotation. The user names the
    checkpoint: the highest zip, with its pickles."""

    logs = ("monitor.csv",)

    def save(n):
        yield "write", f"rl_model_{10000 * n}_steps.zip", "zip", 150
        yield "write", f"rl_model_replay_buffer_{10000 * n}_steps.pkl", "pickle", 500
        yield "write", f"rl_model_vecnormalize_{10000 * n}_steps.pkl", "pickle", 2
        yield "write", "evaluations.npz", "npz", n
        if n in BEST:
            yield "write", "best_model.zip", "zip", 150

    def resume(folder):
        found = folder.highest(r"rl_model_(?P<n>\d+)_steps\.zip")
        return found and [
            found[0],
            *(f"rl_model_{part}_{found['n']}_steps.pkl" for part in ("replay_buffer", "vecnormalize")),
        ]


class speechbrain:
    """speechbrain/speechbrain@00fed89 speechbrain/utils/checkpoints.py, save_and_keep_only. A folder named
    after the time, with CKPT.yaml FIRST, in place; then all but the newest and the best go. Loads the
    newest folder that has CKPT.yaml."""

    logs = ("log.txt",)

    def setup():
        yield "write", "hyperparams.yaml", "yaml", 4
        yield "write", "env.log", "yaml", 3

    def save(n):
        name = lambda n: f"save/CKPT+2026-01-15+{9 + n:02d}-{17 * n % 60:02d}-{41 * n % 60:02d}+00"
        yield "append", "train_log.txt"
        yield (
            "put",
            f"{name(n)}/CKPT.yaml",
            f"WER: {100 - SCORE[n]}\nend-of-epoch: true\nunixtime: {1768471200 + 3600 * n}\n",
        )
        yield "write", f"{name(n)}/model.ckpt", "torch", 200
        yield "put", f"{name(n)}/counter.ckpt", str(n)
        yield "put", f"{name(n)}/brain.ckpt", f"avg_train_loss: 0.0\noptimizer_step: {900 * n}\nstep: 0\n"
        yield "write", f"{name(n)}/optimizer.ckpt", "torch", 400
        for old in range(1, n):
            if old != max(best for best in BEST if best <= n):
                yield "remove", name(old)

    def resume(folder):
        newest = max(
            (path.removesuffix("CKPT.yaml") for path in folder.files if path.endswith("/CKPT.yaml")),
            default=None,
        )
        return newest and [
            newest + name
            for name in ("CKPT.yaml", "model.ckpt", "counter.ckpt", "brain.ckpt", "optimizer.ckpt")
        ]
