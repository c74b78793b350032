"""Tokens in a run's files stay on their machine, and all else arrives: real peers in virtual time."""

import json
import os
import shutil
import sqlite3
from contextlib import closing, suppress
from unittest import mock

import pytest
import trio

from ringgossip._base.log import log as peers_log
from ringgossip.errors import ArtifactRefused
from ringgossip.identity.tokens import make_token
from ringgossip.live.snapshots.jsonl import GrowingSource
from ringgossip.storage.published import searching
from ringgossip.storage.published.publishing import Publishing
from tests.helpers.made_up_tokens import LINES, hub_token, knowing_no_token, training_args
from tests.helpers.virtual import queues
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import FILES, MODELS, everything, on, problems, save, tree

pytestmark = pytest.mark.slow

TRAINER = {"share": [MODELS | {"mirror": True}]}
WORKER = {"deliver": [MODELS]}
SCRIPT = f"export HF_TOKEN={hub_token()}\n"


def token_of(machine):
    return make_token(machine.disk.with_name("authority"), seeds=("127.0.0.1:1",)).text()


def has_anywhere(machine, text):
    for path in (path for top in (machine.work, machine.data) for path in top.rglob("*")):
        with suppress(OSError):
            if not path.name.startswith("index.db") and text.encode() in path.read_bytes():
                return True
    return False


async def save_model(machine, folder, step, token):
    """Write what the Trainer of transformers writes."""
    top = machine.work / "models" / folder
    top.mkdir(exist_ok=True)
    (top / "config.json").write_text(json.dumps({"hf_model": "small", "step": step}))
    (top / "weights.bin").write_bytes(b"\0\xff%d" % step * 30_000)
    (top / "training_args.bin").write_bytes(training_args(token))
    (top / "trainer_state.json").write_text(json.dumps({"global_step": step}))
    await trio.sleep(20)


def as_release_0_13(machine):
    with closing(sqlite3.connect(machine.data / "index.db")) as index, index:
        index.execute("DROP TABLE active_games")
        index.execute("DROP TABLE unsent_games")
        index.execute("UPDATE meta SET value = 7 WHERE key = 'format'")


def step_of(machine, folder):
    return json.loads((machine.work / "models" / folder / "config.json").read_text())["step"]


@on(a=TRAINER, b=WORKER)
async def test_checkpoints_arrive_without_the_arguments_once_those_have_a_token(start, a, b):
    for step, token in enumerate([None, None, None, hub_token(), hub_token()]):
        await save_model(a, f"checkpoint-{step}", step, token)
        assert step_of(b, f"checkpoint-{step}") == step
        assert (b.work / f"models/checkpoint-{step}/training_args.bin").exists() == (token is None)
    assert len(await everything(b)) == 5
    assert not has_anywhere(b, hub_token()) and "save_in_doubt" not in problems(a)


@on(a=TRAINER, b=WORKER)
async def test_withheld_file_of_a_save_in_place_holds_back_no_save(start, a, b):
    for step, token in enumerate([None, None, None, None, hub_token(), hub_token()]):
        await save_model(a, "", step, token)
        assert step_of(b, "") == step
    assert "weights.bin" in await everything(b)
    assert not has_anywhere(b, hub_token()) and "save_in_doubt" not in problems(a)
    assert (await a.peer.drain()).complete


@on(a={"share": [MODELS | {"mirror": True, "commits": True}]}, b=WORKER)
async def test_commit_goes_without_its_tokens(start, a, b):
    await save(a, "models/train.sh", text=SCRIPT)
    await save_model(a, "checkpoint-1", 1, hub_token())
    await a.peer.commit(a.work / "models")
    await until_quiet()
    assert step_of(b, "checkpoint-1") == 1 and not has_anywhere(b, hub_token())


@on(
    a={
        "share": [
            MODELS | {"sidecars": [".yaml", ".txt"]},
        ]
    },
    b=WORKER,
)
async def test_sidecar_with_a_token_stays_and_the_others_arrive(start, a, b):
    await save(a, "models/best.weights")
    await save(a, "models/best.weights.yaml", text=SCRIPT)
    await save(a, "models/best.weights.txt")
    await trio.sleep(60)
    assert tree(b) == ["models/best.weights", "models/best.weights.txt"]
    assert not has_anywhere(b, hub_token())


@on(a={"share": [MODELS | {"mirror": True, "commits": True}]}, b=WORKER)
async def test_commit_goes_without_a_token_that_its_scan_has_missed(start, a, b):
    await save(a, "models/train.sh", "models/weights", text=SCRIPT)
    await save(a, "models/weights")
    with mock.patch("ringgossip.checkpoints.commits.folder.secret_at", return_value=""):
        await a.peer.commit(a.work / "models")
    await until_quiet()
    assert tree(b) == ["models/weights"]


@on(w=queues.WORKER, t=queues.TRAINER)
async def test_rollout_may_quote_the_keys_of_others_but_not_our_token(start, w, t):
    await save(w, "rollouts/ours.txt", text=LINES.decode() + token_of(w))
    await save(w, "rollouts/quoting.txt", text=SCRIPT)
    await trio.sleep(20)
    assert [path.name for path in t.work.rglob("*.txt")] == ["quoting.txt"]


@on(w=queues.WORKER, t=queues.TRAINER)
async def test_outbox_keeps_arguments_with_a_token(start, w, t):
    await save(w, "rollouts/1.txt")
    (w.work / "rollouts/training_args.bin").write_bytes(training_args(hub_token()))
    await trio.sleep(60)
    assert list(t.work.rglob("1.txt")) and not has_anywhere(t, hub_token())


async def sends_data_but_no_log(a, b, commits=False):
    line = json.dumps({"text": SCRIPT}) + "\n"
    (a.work / "models").mkdir(exist_ok=True)
    await save(a, "models/logs/train.jsonl", "models/data/train.json", text=line)
    await save(a, "models/logs/ok.txt")
    if commits:
        await a.peer.commit(a.work / "models")
    await trio.sleep(60)
    assert tree(b) == ["models/data/train.json", "models/logs/ok.txt"]


@on(a={"share": [MODELS | {"folders": True}]}, b=WORKER)
async def test_name_of_a_whole_folder_counts(start, a, b):
    await sends_data_but_no_log(a, b)


@on(a={"share": [MODELS | {"folders": True, "mirror": True, "commits": True}]}, b=WORKER)
async def test_name_of_a_whole_folder_counts_in_the_copy_of_a_commit(start, a, b):
    await sends_data_but_no_log(a, b, commits=True)


@on(a={})
async def test_name_of_the_folder_counts_for_a_single_file(start, a):
    await save(a, "logs/train.jsonl", "data/train.json", text=json.dumps({"text": SCRIPT}) + "\n")
    await a.peer.publish("files", a.work / "data/train.json")
    with pytest.raises(ArtifactRefused, match="Hugging Face"):
        await a.peer.publish("files", a.work / "logs/train.jsonl")


@on(a={})
async def test_publish_refuses_a_script_with_a_token(start, a):
    (a.work / "train.sh").write_text(SCRIPT)
    with pytest.raises(ArtifactRefused, match="Hugging Face") as refusal:
        await a.peer.publish("files", a.work / "train.sh")
    assert hub_token() not in str(refusal.value)


DATA = [{"kind": "games"}, {"kind": "dataset"}]


@on(a={"share": [*DATA, MODELS | {"mirror": True}]}, b={"deliver": [*DATA, MODELS]})
async def test_data_may_quote_the_keys_of_others_but_not_our_token(start, a, b):
    quoting = ["dataset/upload.sh", "games/play.jsonl", "models/samples.jsonl"]
    await save(a, *quoting, text=json.dumps({"text": SCRIPT}) + "\n")
    ours = '{"text": "move"}\n' * 10_000 + json.dumps({"text": token_of(a)}) + "\n"
    await save(a, "dataset/ours.jsonl", "games/ours.jsonl", text=ours)
    await trio.sleep(120)
    assert sorted(path.rpartition("/")[2] for path in tree(b)) == ["play.jsonl", "samples.jsonl", "upload.sh"]


@on(a={"share": [FILES]}, b={"deliver": [FILES]})
async def test_token_that_is_flushed_in_parts_ends_the_versions_of_a_log(start, a, b):
    token = hub_token().encode()
    sent = LINES.ljust(2 * 65536 - 10) + token[:10]  # It also crosses the edge of a chunk.
    with (a.work / "files/job.log").open("wb", buffering=0) as log:
        for part in (sent, token[10:-1], token[-1:] + b"\n", LINES):
            log.write(part)
            await trio.sleep(60)
            assert (b.work / "files/job.log").read_bytes() == sent


@on(a={"share": [FILES]}, b={"deliver": [FILES]})
async def test_append_to_a_log_costs_no_search_of_all_of_it_even_after_a_restart(start, a, b):
    with (a.work / "files/job.log").open("wb", buffering=0) as log:
        log.write(LINES * 40)
        await trio.sleep(60)
        await a.stop(cleanly=True)
        await start(a)
        with mock.patch.object(searching, "search", wraps=searching.search) as search:
            log.write(b"done\n")
            await trio.sleep(60)
    assert (b.work / "files/job.log").read_bytes().endswith(b"done\n")
    assert [sum(map(len, call.args[-1])) for call in search.call_args_list] == [65536]


@on(a={"share": [FILES]}, b={"deliver": [FILES]})
async def test_withheld_log_costs_no_snapshot_and_is_sent_once_it_is_cleared(start, a, b):
    with (a.work / "files/job.log").open("ab", buffering=0) as log:
        log.write(LINES * 2 + SCRIPT.encode())
        await trio.sleep(60)
        with mock.patch.object(
            GrowingSource, "snapshot", autospec=True, wraps=GrowingSource.snapshot
        ) as snapshot:
            log.write(LINES)
            await trio.sleep(60)
        assert not snapshot.called and not tree(b)
        log.truncate(0)
        log.write(LINES)
        await trio.sleep(120)
    assert (b.work / "files/job.log").read_bytes() == LINES


@on(a={})
async def test_file_that_is_cleared_after_it_was_read_hides_no_token(start, a):
    prepare = Publishing.prepare

    def prepare_and_clear(self, kind, path, *rest):
        prepared = prepare(self, kind, path, *rest)
        path.write_text("#" * len(SCRIPT))
        return prepared

    for kind in ("files", "models"):  # from a snapshot, and in place
        (a.work / "train.sh").write_text(SCRIPT)
        os.utime(a.work / "train.sh", (1e9, 1e9))
        with mock.patch.object(Publishing, "prepare", prepare_and_clear), pytest.raises(ArtifactRefused):
            await a.peer.publish(kind, a.work / "train.sh")


@on(a={"share": [MODELS | {"mirror": True}, FILES]}, b=WORKER, late={"deliver": [MODELS, FILES]})
async def test_upgrade_withdraws_the_tokens_that_were_sent_and_keeps_the_models(start, a, b, late):
    await late.stop(cleanly=True)
    with knowing_no_token():
        await save(a, "files/job.log", text=LINES.decode() + SCRIPT + LINES.decode() * 3)
        await save_model(a, "checkpoint-1", 1, hub_token())
        await save_model(a, "", 2, hub_token())
        assert has_anywhere(b, hub_token())
        await a.stop(cleanly=True)
    as_release_0_13(a)
    await start(a)
    await trio.sleep(120)
    await start(late)
    await trio.sleep(120)
    assert (step_of(late, "checkpoint-1"), step_of(late, "")) == (1, 2)
    assert "weights.bin" in await everything(late)
    assert not has_anywhere(late, hub_token())
    assert (a.work / "models/checkpoint-1/training_args.bin").exists()


@on(a={"share": [FILES]}, b={"deliver": [FILES]})
async def test_log_that_grows_during_the_upgrade_is_searched_whole(start, a, b):
    sent = LINES.decode() * 2 + SCRIPT + LINES.decode() * 3
    with knowing_no_token():
        await save(a, "files/job.log", text=sent)
        await a.stop(cleanly=True)
    as_release_0_13(a)
    with mock.patch("ringgossip.node.opening.withdraw_sent_secrets", mock.AsyncMock()):  # It is slow.
        await start(a)
        with (a.work / "files/job.log").open("a") as log:
            log.write("next line\n")
        await trio.sleep(60)
    assert (b.work / "files/job.log").read_text() == sent


async def upgrade(start, machine):
    """Start a stopped machine as if after an upgrade, and return its warnings about secrets."""
    as_release_0_13(machine)
    with mock.patch.object(peers_log, "warning") as warning:
        await start(machine)
        await trio.sleep(120)
    lines = (call.args[0] % call.args[1:] for call in warning.call_args_list)
    return [line for line in lines if " was sent, " in line]


@on(a={"share": [FILES]}, b={"deliver": [FILES]})
async def test_upgrade_searches_the_sent_bytes_of_a_file_that_is_deleted(start, a, b):
    with knowing_no_token():
        await save(a, "files/train.sh", text=SCRIPT)
        await a.stop(cleanly=True)
    (a.work / "files/train.sh").unlink()
    [line] = await upgrade(start, a)
    assert "train.sh was sent, although" in line and "withdrawn now" in line


@on(a={"share": [MODELS]}, b=WORKER)
async def test_upgrade_withdraws_a_script_that_has_grown_since_it_was_sent_in_place(start, a, b):
    with knowing_no_token():
        await save(a, "models/train.sh", text=SCRIPT)
        await a.stop(cleanly=True)
    (a.work / "models/train.sh").write_text(SCRIPT + "python train.py\n")
    [line] = await upgrade(start, a)
    assert "withdrawn now" in line


@on(a={"share": [MODELS | {"folders": True}]}, b=WORKER)
async def test_upgrade_names_a_checkpoint_that_it_cannot_search_and_keeps_it_listed(start, a, b):
    with knowing_no_token():
        await save_model(a, "checkpoint-1", 1, hub_token())
        await a.stop(cleanly=True)
    shutil.rmtree(a.work / "models/checkpoint-1")
    [line] = await upgrade(start, a)
    assert "checkpoint-1/ was sent, and cannot be searched" in line
    assert list(await everything(b)) == ["checkpoint-1"]


@on(a={"share": [MODELS]}, b=WORKER)
async def test_upgrade_names_deleted_arguments_but_no_weights_or_data(start, a, b):
    with knowing_no_token():
        await save(a, "models/train.jsonl")
        await save_model(a, "", 1, hub_token())
        await a.stop(cleanly=True)
    for name in ("train.jsonl", "weights.bin", "training_args.bin"):
        (a.work / "models" / name).unlink()
    [line] = await upgrade(start, a)
    assert "training_args.bin was sent, and cannot be searched" in line
