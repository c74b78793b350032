"""Large files travel while their save still waits, on real peers."""

from pathlib import Path
from random import Random

import pytest
import trio

from ringgossip.checkpoints.commits.sending import Sender
from ringgossip.checkpoints.rules.copies import previews
from ringgossip.content.record import verify_record
from ringgossip.errors import ArtifactRefused
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.storage.published import files
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, on, problems, tree

pytestmark = pytest.mark.slow

MIB = 1 << 20
SIZE = previews.PREVIEW_FROM + 100
TRAINER = {"share": [MODELS | {"mirror": True}], "copies": 1}
READER = {"deliver": [MODELS], "copies": 1}


def weights(seed: object, size: int = SIZE) -> bytes:
    return b"w" + Random(str(seed)).randbytes(size - 1)


def write(trainer: Machine, name: str, content: bytes | None = None) -> Path:
    path = trainer.work / "models" / name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content or weights(name))
    virtual_time.touch(path)
    return path


async def begin_save(trainer: Machine, *names: str) -> None:
    """Write files, and return within their settle time."""
    await until_quiet(20)  # The members have met.
    for name in names:
        write(trainer, name)
    await trio.sleep(3)


def received(machine: Machine) -> int:
    return machine.peer.status()["counters"].get("chunk_bytes_received", 0)


def partials(machine: Machine) -> list[Path]:
    return list((machine.data / "partial").iterdir())


def delivered(machine: Machine, name: str) -> bytes:
    return (machine.work / "models" / name).read_bytes()


@pytest.mark.essential
@on(a=TRAINER, b=READER)
async def test_model_arrives_once_while_it_settles_and_is_delivered_after(start, a, b) -> None:
    await begin_save(a, "model-5.bin")
    assert received(b) == SIZE
    assert (tree(b), a.peer.artifacts(), b.peer.artifacts(), b.peer.transfers()) == ([], [], [], [])
    await until_quiet(20)
    assert delivered(b, "model-5.bin") == weights("model-5.bin")
    assert (received(b), partials(b), problems(a), problems(b)) == (SIZE, [], {}, {})


@on(a=TRAINER, b=READER)
async def test_previewed_file_is_hashed_once(start, a, b) -> None:
    hashed, hashing = [], files.Hashing
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "Hashing", lambda *arguments: hashed.append(arguments) or hashing(*arguments))
        await begin_save(a, "model-5.bin")
        assert len(hashed) == 1
        await until_quiet(20)
    assert (len(hashed), tree(b)) == (1, ["models/model-5.bin"])


@on(a=TRAINER, b=READER)
async def test_save_that_is_killed_in_its_optimizer_leaves_nothing(start, a, b) -> None:
    await until_quiet(20)
    events = b.events
    write(a, "model-5.bin")
    with (a.work / "models/optimizer-5.pt").open("wb", buffering=0) as optimizer:
        for _ in range(8):
            optimizer.write(b"PK\x03\x04" + weights("optimizer", MIB))
            await trio.sleep(1)
        assert received(b) == SIZE
    await until_quiet(90)
    assert (tree(b), b.peer.artifacts(), partials(b), problems(b), b.events) == ([], [], [], {}, events)


@on(a=TRAINER, b=READER | {"bandwidth": {"receive_bytes_per_second": MIB}})
async def test_signed_version_continues_an_unfinished_preview(start, a, b) -> None:
    await begin_save(a, "model-5.bin")
    assert 0 < received(b) < SIZE
    await until_quiet(20)
    assert (delivered(b, "model-5.bin"), received(b)) == (weights("model-5.bin"), SIZE)


@on(a=TRAINER, b=READER | {"bandwidth": {"receive_bytes_per_second": MIB}})
async def test_file_that_is_overwritten_during_its_preview_arrives_as_last_written(start, a, b) -> None:
    await begin_save(a, "model.bin")
    assert 0 < received(b) < SIZE
    write(a, "model.bin", weights("again"))
    await until_quiet(30)
    assert delivered(b, "model.bin") == weights("again")
    assert [artifact.sequence for artifact in b.peer.artifacts()] == [1]
    assert (partials(b), problems(a), problems(b)) == ([], {}, {})


@on(a=TRAINER, b=READER)
async def test_file_that_is_renamed_after_its_preview_arrives_under_its_last_name(start, a, b) -> None:
    await begin_save(a, "first.bin")
    (a.work / "models/first.bin").rename(a.work / "models/last.bin")
    await until_quiet(20)
    assert (tree(b), partials(b), problems(b)) == (["models/last.bin"], [], {})


@on(a=TRAINER, b=READER)
async def test_equal_files_of_a_save_arrive_once(start, a, b) -> None:
    await until_quiet(20)
    write(a, "step-5.bin", weights(5))
    write(a, "best.bin", weights(5))
    await until_quiet(20)
    assert delivered(b, "best.bin") == delivered(b, "step-5.bin") == weights(5)
    assert (received(b), partials(b), problems(b)) == (SIZE, [], {})


@on(a=TRAINER, b=READER)
async def test_preview_of_a_similar_checkpoint_arrives_as_deltas(start, a, b) -> None:
    await begin_save(a, "model-5.bin")
    await until_quiet(20)
    changed = bytearray(weights("model-5.bin"))
    changed[100::MIB] = b"x" * len(changed[100::MIB])
    write(a, "model-6.bin", changed)
    write(a, "plot.png", b"a new pattern makes this save settle")
    await trio.sleep(3)
    assert SIZE < received(b) < SIZE + MIB
    await until_quiet(20)
    assert delivered(b, "model-6.bin") == changed


@on(a=TRAINER, b={"deliver": [MODELS | {"exclude": ["optimizer.bin"]}], "copies": 1}, c=READER)
async def test_preview_of_a_folder_skips_the_excluded_files(start, a, b, c) -> None:
    await until_quiet(20)
    write(a, "checkpoint-5/model.bin")
    write(a, "checkpoint-5/optimizer.bin")
    write(a, "checkpoint-5/trainer_state.json", b"{}")
    await trio.sleep(3)
    early = received(b)
    assert SIZE <= early < SIZE + 2 * MIB
    await until_quiet(20)
    assert tree(b) == ["models/checkpoint-5/model.bin", "models/checkpoint-5/trainer_state.json"]
    assert (received(b), partials(b), problems(b)) == (early, [], {})


@on(a=TRAINER, b=READER)
async def test_folder_without_its_last_file_has_no_preview(start, a, b) -> None:
    await begin_save(a, "checkpoint-5/model.bin", "checkpoint-5/optimizer.bin")
    assert received(b) == 0


@on(
    a=TRAINER | {"copies": 3},
    backup={"want": []},
    other={"deliver": [MODELS | {"match": "best*"}]},
    limited=READER | {"quota": {"bytes_per_origin": MIB}},
)
async def test_backups_other_readers_and_full_quotas_get_no_preview(start, a, *others) -> None:
    await begin_save(a, "model-5.bin")
    assert [(received(other), partials(other)) for other in others] == [(0, [])] * 3


@on(a=TRAINER | {"exclude": {"b": ["models"]}}, b=READER, c=READER)
async def test_node_that_may_not_read_the_model_learns_nothing(start, a, b, c) -> None:
    await begin_save(a, "model-5.bin")
    assert received(c) == SIZE
    assert (received(b), b.peer._engine.core.machines.transfer.previews()) == (0, [])


@on(a=TRAINER, b=READER)
async def test_reader_deletes_a_preview_for_which_no_record_comes_in_time(start, a, b) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(previews, "_LIFETIME", 1.0)
        await begin_save(a, "model-5.bin")
    assert (received(b), partials(b)) == (SIZE, [])


@on(a=TRAINER, b=READER)
async def test_reader_deletes_its_previews_when_it_restarts(start, a, b) -> None:
    await begin_save(a, "model-5.bin")
    await b.stop()
    assert partials(b)
    (a.work / "models/model-5.bin").unlink()
    await start(b)
    assert partials(b) == []


@on(a=TRAINER, b=READER)
async def test_author_that_restarts_during_a_preview_publishes_the_file(start, a, b) -> None:
    await begin_save(a, "model.bin")
    await until_quiet(20)
    write(a, "model.bin", weights("next"))
    write(a, "plot.png", b"a new pattern makes this save settle")
    await trio.sleep(2)
    assert received(b) == 2 * SIZE
    await a.stop()
    await until_quiet(20)
    assert (delivered(b, "model.bin"), partials(b)) == (weights("model.bin"), [])
    await start(a)
    await until_quiet(30)
    assert delivered(b, "model.bin") == weights("next")


@on(a=TRAINER | {"bandwidth": {"send_bytes_per_second": MIB}}, b=READER, c=TRAINER | {"want": []})
async def test_preview_waits_while_a_published_model_arrives(start, a, b, c) -> None:
    await until_quiet(20)
    write(a, "model-5.bin", weights(5, 3 * SIZE))
    await trio.sleep(12)
    write(c, "other.bin")
    await trio.sleep(4)
    [preview] = b.peer._engine.core.machines.transfer.previews()
    assert preview.bytes_received == 0
    await until_quiet(60)
    assert (tree(b), received(b)) == (["models/model-5.bin", "models/other.bin"], 4 * SIZE)


@on(a=TRAINER, b=READER, c=READER, d=READER, e=READER)
async def test_readers_pass_the_chunks_of_a_preview_on(start, a, *readers) -> None:
    await until_quiet(20)
    write(a, "model-5.bin", weights(5, 4 * SIZE))
    await trio.sleep(4)
    assert all(received(reader) >= 4 * SIZE for reader in readers)
    assert a.peer.status()["counters"]["chunk_bytes_sent"] < len(readers) * 4 * SIZE


@on(a=TRAINER, b=READER)
async def test_preview_does_not_verify_as_a_record(start, a, b) -> None:
    await begin_save(a, "model-5.bin")
    [pull] = b.peer._engine.core.machines.transfer.previews()
    certificate = b.peer._engine.core.query.certificate(pull.record.signer)
    assert "signature" in verify_record(pull.record, "search", certificate)


@on(a=TRAINER, b=READER)
async def test_truncated_archive_has_no_preview(start, a, b) -> None:
    await until_quiet(20)
    write(a, "model-5.pt", b"PK\x03\x04" + weights(5))
    await trio.sleep(3)
    assert received(b) == 0


SHARDS = ["policy/model-00001-of-00002.bin", "policy/model-00002-of-00002.bin"]


async def finish_shards(trainer: Machine, step: int) -> None:
    write(trainer, SHARDS[1], weights(f"second {step}"))
    write(trainer, "policy/model.bin.index.json", b"{}")
    await until_quiet(20)


@pytest.mark.parametrize("overwrites", [False, True])
def test_shard_travels_while_the_next_is_still_to_be_written(tmp_path: Path, overwrites: bool) -> None:
    @on(a=TRAINER, b=READER)
    async def story(start, a, b) -> None:
        await until_quiet(20)
        if overwrites:
            write(a, SHARDS[0], weights("first 0"))
            await finish_shards(a, 0)
        before, shown = received(b), b.peer.artifacts()
        write(a, SHARDS[0], weights("first 1"))
        await trio.sleep(10)
        assert (received(b) - before, b.peer.artifacts()) == (SIZE, shown)
        await finish_shards(a, 1)
        assert [delivered(b, name) for name in SHARDS] == [weights("first 1"), weights("second 1")]
        assert received(b) - before < 2 * SIZE + 100 and not partials(b)

    story(tmp_path)


@on(a=TRAINER, b=READER)
async def test_shard_of_a_killed_save_is_deleted_when_the_next_save_begins(start, a, b) -> None:
    await begin_save(a, "step-1/model-00001-of-00002.bin")
    assert len(partials(b)) == 1
    await trio.sleep(90)
    write(a, "step-2/model.bin")
    await until_quiet(20)
    assert (tree(b), partials(b)) == (["models/step-2/model.bin"], [])


def delay(patch: pytest.MonkeyPatch, owner: type, method: str, seconds: float) -> None:
    """Let a step take as long as it does for many GB."""
    original = getattr(owner, method)

    async def slowly(*arguments):
        await trio.sleep(seconds)
        return await original(*arguments)

    patch.setattr(owner, method, slowly)


@on(a=TRAINER, b=READER)
async def test_first_file_of_a_complete_save_travels_while_the_last_is_hashed(start, a, b) -> None:
    await begin_save(a, "model-5.bin", "optimizer-5.bin")
    await until_quiet(20)
    with pytest.MonkeyPatch.context() as patch:
        delay(patch, Attempts, "publish", 4)
        await begin_save(a, "model-6.bin", "optimizer-6.bin")
        assert (received(b), len(tree(b))) == (3 * SIZE, 2)
        await until_quiet(20)
    assert delivered(b, "model-6.bin") == weights("model-6.bin")
    assert (received(b), len(tree(b)), partials(b), problems(a)) == (4 * SIZE, 4, [], {})


COMMITTING = {"share": [MODELS | {"mirror": True, "commits": True}], "copies": 1}


@on(a=COMMITTING, b=READER)
async def test_commit_travels_from_its_copies_before_it_is_stored_and_is_hashed_once(start, a, b) -> None:
    await begin_save(a, "model.bin", "optimizer.bin")
    assert received(b) == 0
    hashed, hashing = [], files.Hashing
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "Hashing", lambda *arguments: hashed.append(arguments) or hashing(*arguments))
        delay(patch, Sender, "accept", 4)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.peer.commit, a.work / "models")
            await trio.sleep(3)
            assert (received(b), tree(b), b.peer.artifacts()) == (2 * SIZE, [], [])
        write(a, "model.bin", weights("the next save"))
        await until_quiet(20)
    assert delivered(b, "model.bin") == weights("model.bin")
    assert (len(hashed), received(b), partials(b), problems(b)) == (2, 2 * SIZE, [], {})


@on(a=COMMITTING, b=READER)
async def test_refused_commit_leaves_nothing_of_its_previews(start, a, b) -> None:
    await begin_save(a, "model.bin")
    write(a, "optimizer.pt", b"PK\x03\x04" + weights("optimizer", 2 * SIZE))
    with pytest.MonkeyPatch.context() as patch, pytest.raises(ArtifactRefused, match=r"optimizer\.pt"):
        delay(patch, Sender, "accept", 4)
        await a.peer.commit(a.work / "models")
    await until_quiet(20)
    assert (received(b), tree(b), partials(b), list(a.data.glob("commits/*/*"))) == (SIZE, [], [], [])
