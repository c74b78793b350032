"""Several trainers have, and take turns to save, the same names: real peers in virtual time."""

import hashlib
import io
import os
import re
import shutil
import time
import zipfile
from pathlib import Path
from unittest import mock

import pytest
import trio
import yaml

import ringgossip
from ringgossip.content.saves import partners_of
from ringgossip.events import AuthorChanged
from ringgossip.folders.sharing.preexisting_files import created_ns
from ringgossip.folders.sharing.touches import was_touched
from ringgossip.identity.authority import retire
from ringgossip.storage.published.private_copies import PrivateCopies
from tests.helpers.release_cases import at_release
from tests.helpers.virtual.scenarios import MODELS, on, problems
from tests.helpers.waiting import until_async

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.release]
NAME = "model.pth"
SIZE = 200_000
READER = {"deliver": [MODELS], "copies": 1}
WRITER = {"share": [MODELS], "copies": 1}


def path_of(machine, name=NAME):
    return machine.work / ("npz" if name.endswith(".npz") else "models") / name


def write(machine, content, name=NAME):
    (path := path_of(machine, name)).parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".tmp").write_bytes(content)
    return path.with_suffix(".tmp").rename(path)


def has(machine, content, name=NAME):
    return path_of(machine, name).exists() and path_of(machine, name).read_bytes() == content


async def promote(trainer, *readers, name=NAME):
    write(trainer, content := os.urandom(SIZE), name)
    await until_async(lambda: all(has(reader, content, name) for reader in readers))
    return content


def query(machine):
    return machine.peer._engine.core.query


def listed(machine, kind="models"):
    return sorted(f"{record.origin}/{record.name}" for record in query(machine).listed(kind))


def stored(folder):
    return [path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.stat().st_size == SIZE]


# --- outranked versions ---------------------------------------------------------------------------


@on(a=WRITER, b=WRITER, c=WRITER, p=READER)
async def test_outranked_version_leaves_a_reader_and_its_undo_copy_stays_in_the_history(start, a, b, c, p):
    undone, outranked, *leading = [await promote(trainer, p) for trainer in (a, a, b, c)]
    await trio.sleep(60)
    assert sorted(stored(p.data)) == sorted([undone, *leading])
    for sequence, content in (1, undone), (2, outranked):
        await p.stop(cleanly=True)
        await start(p)
        await p.peer.rollback("models", NAME, to=sequence)
        await until_async(lambda content=content: has(p, content))


def rule_of_the_guide():
    guide = (Path(ringgossip.__file__).parent / "docs/guides/roll-back-and-free-space.md").read_text()
    return yaml.safe_load(re.search(r"## A trainer that is often replaced.*?```yaml(.*?)```", guide, re.S)[1])


RENTED = {"share": [MODELS]} | rule_of_the_guide()


@on(a=RENTED, b=RENTED, c=RENTED, p={"deliver": [MODELS]})
async def test_rule_of_the_guide_ends_only_that_model_of_replaced_trainers(start, a, b, c, p):
    other = await promote(a, p, name="other.pth")
    for trainer in a, b, c:
        await trainer.stop(cleanly=True)
    for trainer in a, b, c:
        await start(trainer)
        await trio.sleep(5)
        previous, last = [await promote(trainer, p) for _ in range(2)]
        await trio.sleep(30)
        await trainer.stop()
    await trio.sleep(180)
    assert listed(p) == ["a/other.pth", "c/model.pth"] and has(p, last)
    assert sorted(stored(p.data)) == sorted([other, previous, last])


# --- files that all hosts have --------------------------------------------------------------------

DEDUPE = MODELS | {"dedupe": True}
TRAINER = {"share": [DEDUPE | {"sidecars": [".sha256"]}], "deliver": [DEDUPE | {"replace": True}]}
OLD = b"o" * SIZE


async def find_at_start(start, *machines, content=OLD, name=NAME):
    for machine in machines:
        await machine.stop(cleanly=True)
        os.utime(write(machine, content, name), (time.time() - 86400,) * 2)
    time.sleep(0.03)  # until the files' times prove their content
    for machine in machines:
        await start(machine)
    await trio.sleep(30)


def backups(machine):
    return [path.read_bytes() for path in machine.work.rglob(".ringgossip-backup*")]


def received(machine):
    return machine.peer.status()["counters"].get("chunk_bytes_received", 0)


@on(a=TRAINER, b=TRAINER, c=TRAINER, p={"deliver": [DEDUPE]})
async def test_model_that_all_hosts_find_is_published_once_and_never_sent(start, *hosts):
    await find_at_start(start, *hosts)
    assert len(listed(hosts[0])) == 1 and [received(host) for host in hosts] == [0] * 4
    assert stored(hosts[3].data) == [OLD]


@on(a=TRAINER, p={"deliver": [DEDUPE]})
async def test_local_file_that_only_looks_equal_gives_an_intact_replica(start, a, p):
    content = os.urandom(13 << 20)
    write(p, b"other" + content[5:])
    write(a, content)
    replica = await p.peer.wait_for("models", NAME)
    assert Path(replica.path).read_bytes() == content and 0 < received(p) < len(content) / 2


@on(a=TRAINER, b=TRAINER, p=READER)
async def test_equal_model_under_another_name_is_published_and_delivered(start, a, b, p):
    await find_at_start(start, a)
    await find_at_start(start, b, name="best.pth")
    assert has(a, OLD, "best.pth") and has(b, OLD)


@on(a=TRAINER, b=TRAINER)
async def test_copy_survives_chmod_and_restart_and_gives_way_at_once(start, a, b):
    await find_at_start(start, a, b)
    path_of(b).chmod(0o600)
    await trio.sleep(20)
    await b.stop(cleanly=True)
    await start(b)
    await trio.sleep(20)
    with trio.fail_after(15):
        await promote(a, b)
    assert listed(a) == ["a/model.pth"] and backups(b) == [OLD]


@on(a=TRAINER, b=TRAINER, c=TRAINER)
async def test_model_that_two_trainers_promote_together_gives_way_at_once_on_both(start, a, b, c):
    for trainer in b, c:
        write(trainer, OLD)
    await trio.sleep(20)
    for trainer in b, c:  # One may have taken its file for a copy.
        await trainer.peer.publish("models", path_of(trainer))
    await trio.sleep(20)
    assert listed(a) == ["b/model.pth", "c/model.pth"]
    with trio.fail_after(15):
        await promote(a, b, c)


@on(a=TRAINER, b={"share": [DEDUPE]}, p=READER)
async def test_save_of_an_equal_model_counts(start, a, b, p):
    await find_at_start(start, a, b)
    await promote(a, p)
    write(b, OLD)
    await until_async(lambda: has(p, OLD))


@on(a=TRAINER, b={"share": [DEDUPE]})
async def test_copy_does_not_bring_a_withdrawn_model_back(start, a, b):
    await find_at_start(start, a)
    await a.peer.withdraw(f"models/a/{NAME}")
    await trio.sleep(20)
    await find_at_start(start, b)
    assert listed(b) == [] and "original_withdrawn" in problems(b)


@pytest.mark.parametrize("end", ["withdrawn", "saved again", "expired"])
def test_drain_publishes_no_copy_of_a_withdrawn_model(end, tmp_path):
    retention = [MODELS | {"seconds": 200}] if end == "expired" else []

    @on(a=WRITER | {"retention": retention}, b={"share": [DEDUPE]}, p=READER)
    async def story(start, a, b, p):
        await find_at_start(start, a)
        await find_at_start(start, b)
        assert "original_withdrawn" not in problems(b)
        if end != "expired":
            await a.peer.withdraw(f"models/a/{NAME}")
        if end == "saved again":
            await promote(a, p)
        await trio.sleep(300)
        assert NAME in problems(b)["original_withdrawn"]
        result = await b.peer.drain(30)
        assert result.complete and (f"b/{NAME}" in listed(p)) == (end == "expired")
        assert (str(path_of(b)) in result.not_covered) == (end != "expired")

    story(tmp_path)


@on(a=TRAINER, b=TRAINER, p=READER)
async def test_copy_is_published_once_its_author_is_retired(start, a, b, p):
    await find_at_start(start, a, b)
    await a.stop()
    b.peer.retire(retire(a.disk.with_name("authority"), "a")[0])
    await until_async(lambda: listed(p) == ["b/model.pth"])


@on(a=TRAINER, b={"share": [DEDUPE], "receive": [], "repair_after_seconds": 20}, p=READER)
async def test_copy_is_published_once_its_version_is_lost(start, a, b, p):
    await p.stop()
    await find_at_start(start, a, b)
    assert listed(b) == ["a/model.pth"]
    await a.stop()
    await start(p)
    await until_async(lambda: has(p, OLD))


@on(a=TRAINER, b=TRAINER)
async def test_node_that_never_ends_its_turn_delays_neither_a_save_nor_a_drain(start, a, b):
    a.peer._engine.advertise("judging:models", by=a)
    await find_at_start(start, b, name="old.pth")
    await promote(b, a)
    assert listed(a) == ["b/model.pth"]
    await b.peer.drain(10)
    assert "b/old.pth" in listed(a)


# --- taking turns ---------------------------------------------------------------------------------


async def promote_with_checksum(trainer, reader):
    write(trainer, content := os.urandom(SIZE))
    checksum = hashlib.sha256(content).hexdigest().encode()
    path_of(trainer, f"{NAME}.sha256").write_bytes(checksum)
    await until_async(lambda: has(reader, content) and has(reader, checksum, f"{NAME}.sha256"))
    await trio.sleep(10)
    return content


CANDIDATES = {
    "share": [MODELS | {"match": "*.pth", "sidecars": [".sha256"], "mirror": True, "folders": False}],
    "deliver": [DEDUPE | {"replace": True, "once": True}],
}


@pytest.mark.parametrize("settings", [TRAINER, CANDIDATES])
def test_turns_bring_each_checksum_and_leave_no_backup(settings, tmp_path):
    @on(a=settings, b=settings)
    async def story(start, a, b):
        await trio.sleep(5)
        for trainer, reader in [(a, b), (b, a)] * 2:
            await promote_with_checksum(trainer, reader)
        assert backups(a) == backups(b) == []

    story(tmp_path)


@on(a=TRAINER, b=TRAINER)
async def test_displaced_save_outlasts_a_crash_and_all_other_copies(start, a, b):
    await trio.sleep(5)
    first = await promote(a, b)
    await promote(b, a)
    await b.stop()
    await a.stop()
    await start(a)
    await a.peer.rollback("models", NAME, to=1)
    await until_async(lambda: has(a, first))
    assert backups(a) == []


@on(a=TRAINER, b=TRAINER)
async def test_save_that_cannot_be_kept_gets_a_backup_which_status_counts(start, a, b):
    def counted():
        return [a.peer.status()["delivered"][key] for key in ("backups", "backup_bytes")]

    await trio.sleep(5)
    first = await promote(a, b)
    with mock.patch.object(PrivateCopies, "_make", return_value=None):
        await promote(b, a)
    assert backups(a) == [first]
    await until_async(lambda: counted() == [1, SIZE])
    await a.stop(cleanly=True)
    await start(a)
    await until_async(lambda: counted() == [1, SIZE])
    next(a.work.rglob(".ringgossip-backup*")).unlink()
    await until_async(lambda: counted() == [0, 0])


@pytest.mark.parametrize("dedupe", [True, False])
def test_two_exporters_cause_a_warning_only_without_dedupe(dedupe, tmp_path):
    exporter = {"share": [{"kind": "npz"}]}

    @on(a=exporter, b=exporter, p={"deliver": [{"kind": "npz", "dedupe": dedupe}]})
    async def story(start, a, b, p):
        for trainer in a, b:
            with zipfile.ZipFile(content := io.BytesIO(), "w") as archive:
                archive.writestr("author", trainer.name)
            write(trainer, content.getvalue(), "x.npz")
            await trio.sleep(30)
        assert has(p, content.getvalue(), "x.npz") and ("delivery_incomplete" in problems(p)) != dedupe

    story(tmp_path)


@on(a=WRITER, b=WRITER, p=READER)
async def test_only_other_content_is_reported_as_a_change_of_author(start, a, b, p):
    events = []
    p.peer._engine.events.subscribe(events.append)
    await trio.sleep(5)
    write(b, await promote(a, p))
    await until_async(lambda: len(listed(p)) == 2)
    await promote(a, p)
    assert sum(isinstance(event, AuthorChanged) for event in events) == 1


# --- going back to a model of one's own -----------------------------------------------------------

MIRROR = {"share": [MODELS | {"mirror": True}], "deliver": [MODELS], "copies": 1}
ONLY_MIRROR = {"share": MIRROR["share"], "copies": 1}


def copy_back(machine, content, modified_ns, name=NAME):
    """Overwrite a model in place, with its earlier modification time, as `shutil.copy2` does."""
    path_of(machine, name).write_bytes(content)
    os.utime(path_of(machine, name), ns=(modified_ns, modified_ns))


@pytest.mark.parametrize("pause", [1, *at_release(60)])
@pytest.mark.parametrize("settings", [WRITER, TRAINER, MIRROR], ids=["share", "replace", "mirror"])
def test_trainer_that_copies_its_earlier_model_back_makes_it_count(settings, pause, tmp_path):
    @on(a=settings, b=settings, p=READER)
    async def story(start, a, b, p):
        readers = [a, b, p] if "deliver" in settings else [p]
        good = await promote(a, *readers)
        modified_ns = path_of(a).stat().st_mtime_ns
        await trio.sleep(30)
        time.sleep(0.03)  # until a new file has another time
        await promote(b, *readers)
        await trio.sleep(pause)
        if "deliver" in settings:
            copy_back(a, good, modified_ns)
        else:  # Its file is still the good one.
            write(a, good)
        await trio.sleep(300)
        assert has(a, good) and all(has(reader, good) for reader in readers)

    story(tmp_path)


@pytest.mark.parametrize("settings", [TRAINER, *at_release(MIRROR)], ids=["replace", "mirror"])
def test_delivery_does_not_overwrite_an_earlier_model_before_it_is_published_again(settings, tmp_path):
    slow = settings | {"share": [settings["share"][0] | {"settle_seconds": 60}]}

    @on(a=slow, b=settings, p=READER)
    async def story(start, a, b, p):
        good = await promote(a, b, p)
        await trio.sleep(30)
        await a.stop(cleanly=True)
        bad = await promote(b, p)
        # A file of its own stands in for the delivery, as a symlink to a delivered model does.
        os.utime(write(a, bad), (time.time() - 86400,) * 2)
        await start(a)
        await trio.sleep(200)
        assert query(a).latest("models", NAME).origin == "b"
        path_of(a).write_bytes(good)
        await trio.sleep(400)
        assert has(a, good) and has(p, good)

    story(tmp_path)


@pytest.mark.parametrize(
    ("settings", "name"),
    [(MIRROR, "config.txt"), (ONLY_MIRROR, "config.txt"), (ONLY_MIRROR, "tokenizer.model")],
    ids=["new file", "text in place", "binary in place"],
)
def test_unchanged_file_of_a_save_replaces_that_of_another_trainer_together_with_it(settings, name, tmp_path):
    @on(a=settings, b=settings, p=READER)
    async def story(start, a, b, p):
        for trainer, config in (a, b"small"), (b, b"large"), (a, b"small"):
            time.sleep(0.03)  # until a new file has another time
            if settings is ONLY_MIRROR and path_of(trainer, name).exists():
                path_of(trainer, name).write_bytes(config)
            else:
                write(trainer, config, name)
            await promote(trainer, p)
            assert has(p, config, name)
            await trio.sleep(30)
        assert name in partners_of(query(a).latest("models", NAME))

    story(tmp_path)


TWO_ENTRIES = {"share": [MODELS | {"match": "*.pth"}, MODELS | {"match": "*.json"}], "copies": 1}


@pytest.mark.parametrize(
    ("settings", "weights", "lead"),
    [
        pytest.param(WRITER, "model.pth", 0, id="share"),
        pytest.param(TWO_ENTRIES, "step-{}.pth", -10, id="two entries, after the weights"),
        pytest.param(ONLY_MIRROR, "step-{}.pth", 0, id="mirror of steps"),
        pytest.param(ONLY_MIRROR, "step-{}.pth", 200, id="mirror, at the start of a run"),
    ],
)
def test_configuration_that_is_written_in_place_follows_its_trainers_weights(
    settings, weights, lead, tmp_path
):
    async def write_configuration(trainer, content):
        time.sleep(0.03)  # until the file gets another time
        path_of(trainer).parent.mkdir(parents=True, exist_ok=True)
        path_of(trainer, "config.json").write_bytes(content)

    @on(a=settings, b=settings, p=READER)
    async def story(start, a, b, p):
        await trio.sleep(5)
        for step, (trainer, content) in enumerate([(a, b'"small"'), (b, b'"large"'), (a, b'"small"')]):
            if lead >= 0:
                await write_configuration(trainer, content)
                await trio.sleep(lead)
            await promote(trainer, p, name=weights.format(step))
            if lead < 0:
                await trio.sleep(-lead)
                await write_configuration(trainer, content)
            if settings is not ONLY_MIRROR or lead:  # Only a mirror's save arrives as one.
                await trio.sleep(30)
            assert has(p, content, "config.json")
            await trio.sleep(60)
        assert not advice(a) and query(a).latest("models", "config.json").origin == "a"

    story(tmp_path)


@on(a=ONLY_MIRROR, b=ONLY_MIRROR, p=READER)
async def test_copy_that_restores_the_mtime_is_part_of_a_save(start, a, b, p):
    await trio.sleep(5)
    for trainer, content in [(a, b'"small"'), (b, b'"large"'), (a, b'"small"')]:
        time.sleep(0.03)  # until a new file has another time
        if not (source := trainer.disk / "config.json").exists():
            source.write_bytes(content)
        path_of(trainer).parent.mkdir(exist_ok=True)
        path_of(trainer).write_bytes(weights := os.urandom(SIZE))
        shutil.copy2(source, path_of(trainer, "config.json"))
        await until_async(lambda weights=weights: has(p, weights))
        assert has(p, content, "config.json")
        await trio.sleep(60)


@on(a=ONLY_MIRROR, b=ONLY_MIRROR, p=READER)
async def test_backup_that_is_copied_back_replaces_no_newer_model(start, a, b, p):
    await promote(a, p)
    shutil.copy2(path_of(a), a.disk / "backup")
    await trio.sleep(60)
    await promote(b, p)
    await trio.sleep(60)
    shutil.copy2(a.disk / "backup", path_of(a))
    await trio.sleep(60)
    assert has(p, path_of(b).read_bytes())


def advice(machine):
    found = machine.peer.status()["problems"]
    return [f"{row['text']}; {row['remedy']}" for row in found if row["code"] == "leftover_file"]


@pytest.mark.parametrize(
    ("settings", "name", "restarts"),
    [(WRITER, NAME, False), (ONLY_MIRROR, NAME, True), (ONLY_MIRROR, "checkpoint-5/weights.bin", False)],
    ids=["share", "mirror", "folder"],
)
def test_touch_takes_no_name_back_and_a_write_of_the_same_bytes_does(settings, name, restarts, tmp_path):
    @on(a=settings, b=settings, p=READER)
    async def story(start, a, b, p):
        await trio.sleep(5)
        old = await promote(a, p, name=name)
        time.sleep(0.03)  # until a new file has another time
        later = await promote(b, p, name=name)
        if restarts:
            await a.stop(cleanly=True)
            await start(a)
        await trio.sleep(30)
        assert not advice(a)
        for number in range(2):
            time.sleep(0.03)
            path_of(a, name).touch()
            await trio.sleep(10)
            write(a, b"a log", f"events.out.tfevents.{number}")
            await trio.sleep(60)
            assert has(p, later, name) and "ringgossip publish models" in advice(a)[0]
        time.sleep(0.03)
        path_of(a, name).write_bytes(old)
        await until_async(lambda: has(p, old, name))
        assert not advice(a)

    story(tmp_path)


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        (WRITER, NAME),
        (ONLY_MIRROR, NAME),
        (ONLY_MIRROR, "run/best.bin"),
        (ONLY_MIRROR, "checkpoint-5/weights.bin"),
    ],
    ids=["share", "mirror", "subfolder", "folder"],
)
def test_events_decide_where_the_times_mislead(settings, name, tmp_path):
    @on(a=settings, b=settings, p=READER)
    async def story(start, a, b, p):
        await trio.sleep(5)
        old = await promote(a, p, name=name)
        time.sleep(0.03)  # until a new file has another time
        later = await promote(b, p, name=name)
        await a.stop(cleanly=True)
        await start(a)
        await trio.sleep(30)

        path = path_of(a, name)
        path.touch()
        os.utime(path, ns=(path.stat().st_mtime_ns + 10**9, path.stat().st_mtime_ns))  # as a later read does
        await trio.sleep(60)
        assert has(p, later, name)

        time.sleep(0.03)
        path.write_bytes(old)
        path.touch()
        await until_async(lambda: has(p, old, name))

    story(tmp_path)


@on(a=ONLY_MIRROR, b=ONLY_MIRROR, p=READER)
async def test_touched_marker_does_not_hide_that_its_folder_was_written_again(start, a, b, p):
    weights, marker = "checkpoint-5/weights.bin", "checkpoint-5/DONE"
    await trio.sleep(5)
    first, second = os.urandom(SIZE), os.urandom(SIZE)
    for trainer, content in (a, first), (b, second), (a, first):
        path_of(trainer, weights).parent.mkdir(parents=True, exist_ok=True)
        path_of(trainer, weights).write_bytes(content)
        time.sleep(0.03)  # until the marker gets a later time
        path_of(trainer, marker).touch()
        await trio.sleep(60)
        assert has(p, content, weights)


def test_new_file_with_three_equal_times_was_not_touched(tmp_path):
    (path := tmp_path / "config.json").open("x").close()
    if not created_ns(path):
        pytest.skip("this file system has no birth times")
    assert not was_touched(path, path.stat())
    time.sleep(0.03)  # until the file gets another time
    path.touch()
    assert was_touched(path, path.stat())


@on(a=WRITER, b=WRITER, p=READER)
async def test_touch_confirms_a_leftover(start, a, b, p):
    await promote(b, p)
    await find_at_start(start, a)
    assert advice(a) and not has(p, OLD)
    path_of(a).touch()
    await until_async(lambda: has(p, OLD))


@on(a=WRITER, b=WRITER, p=READER)
async def test_chmod_does_not_make_an_outranked_model_count(start, a, b, p):
    await promote(a, p)
    time.sleep(0.03)  # until a new file has another time
    await promote(a, p)
    later = await promote(b, p)
    path_of(a).chmod(0o600)
    await trio.sleep(60)
    assert has(p, later)


@on(a=ONLY_MIRROR, b=ONLY_MIRROR, p=READER)
async def test_rename_and_back_does_not_make_an_outranked_model_count(start, a, b, p):
    await trio.sleep(5)
    await promote(a, p)
    time.sleep(0.03)  # until a new file has another time
    later = await promote(b, p)
    await trio.sleep(30)
    time.sleep(0.03)
    path_of(a).rename(path_of(a).with_suffix(".bak")).rename(path_of(a))
    await trio.sleep(60)
    assert has(p, later)


@on(a=WRITER, p=READER)
async def test_model_that_another_node_has_rolled_back_does_not_return_by_a_touch(start, a, p):
    good, _ = [await promote(a, p) for _ in range(2)]
    await p.peer.rollback("models", NAME, to=1)
    await until_async(lambda: has(p, good) and query(a).latest("models", NAME).origin == "p")
    time.sleep(0.03)  # until the file gets another time
    path_of(a).touch()
    await trio.sleep(60)
    assert has(p, good)


# --- the trainer's own file after a rollback ------------------------------------------------------


@pytest.mark.parametrize("node", "ap")
def test_status_names_the_file_that_a_rollback_has_left_until_it_is_replaced(node, tmp_path):
    @on(a=WRITER, b=WRITER, p=READER)
    async def story(start, a, b, p):
        await promote(b, p)
        good, bad = [await promote(a, p) for _ in range(2)]
        await {"a": a, "p": p}[node].peer.rollback("models", NAME, to=2, origin="a")
        for _ in range(2):
            await trio.sleep(30)
            [line] = advice(a)
            assert has(a, bad) and "rollback" in line and f"ringgossip wait models {NAME}" in line
            assert not advice(b)
            await a.stop(cleanly=True)
            await start(a)
        write(a, good)
        await trio.sleep(30)
        assert not advice(a) and has(p, good)

    story(tmp_path)


@on(a=TRAINER, b=TRAINER)
async def test_rolled_back_file_gets_no_time_to_be_published_and_becomes_a_backup(start, a, b):
    await trio.sleep(5)
    good, bad = [await promote(a, b) for _ in range(2)]
    await a.peer.rollback("models", NAME, to=1)
    await trio.sleep(15)
    assert has(a, good) and backups(a) == [bad] and not advice(a)
