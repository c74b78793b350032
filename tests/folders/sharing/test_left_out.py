"""What a shared folder does not send, and how the user learns of it: real peers in virtual time."""

import sqlite3
import subprocess
import sys
from contextlib import closing
from unittest import mock

import pytest
import trio

from ringgossip.errors import ArtifactRefused, OperationFailed
from ringgossip.identity.tokens import make_token
from ringgossip.storage.files.secret_files import CredentialNames
from tests.helpers.made_up_tokens import knowing_no_token
from tests.helpers.old_formats import as_format_2
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import FILES, MIRROR, MODELS, on, save, tree

pytestmark = pytest.mark.slow


def token_of(machine):
    return make_token(machine.disk.with_name("authority"), seeds=("127.0.0.1:1",)).text()


def left_out(machine):
    listed = machine.peer.status()["shared"]["files"]
    return sorted(file["path"].removeprefix(f"{machine.work}/") for file in listed)


@on(a={"share": [MODELS | {"mirror": True}]}, b={"deliver": [MODELS]})
async def test_secrets_stay_and_hold_back_no_save(start, a, b):
    (a.work / "models/checkpoint-1").mkdir()
    for path in ("models/notes.txt", "models/checkpoint-1/notes.txt"):
        (a.work / path).write_text(token_of(a))
    await save(a, "models/.env", "models/.zattrs", "models/checkpoint-1/.env", "models/checkpoint-1/weights")
    assert tree(b) == ["models/.zattrs", "models/checkpoint-1/weights"]
    secrets = ["models/.env", "models/checkpoint-1/.env", "models/checkpoint-1/notes.txt", "models/notes.txt"]
    assert left_out(a) == secrets
    result = await a.peer.drain()
    assert result.complete and {str(a.work / path) for path in secrets} <= set(result.not_covered)


@on(a={"share": [MODELS | {"mirror": True, "commits": True}]}, b={"deliver": [MODELS]})
async def test_commit_goes_without_its_secrets(start, a, b):
    (a.work / "models/notes.txt").write_text(token_of(a))
    await save(a, "models/.env", "models/weights")
    await a.peer.commit(a.work / "models")
    await until_quiet()
    assert tree(b) == ["models/weights"]


@on(a={})
async def test_publish_refuses_the_gossip_keys_under_any_name(start, a):
    (copy := a.work / "backup").write_bytes((a.config().credentials / "gossip.keys").read_bytes())
    with pytest.raises(ArtifactRefused, match="gossip keys"):
        await a.peer.publish("files", copy)


@on(a={})
async def test_search_for_secrets_drops_no_lock_that_this_process_has_on_a_database(start, a):
    path = a.work / "games.db"
    with closing(sqlite3.connect(path, isolation_level=None)) as writer:
        writer.execute("CREATE TABLE games AS SELECT zeroblob(100000) AS moves")
        writer.execute("BEGIN IMMEDIATE")
        await a.peer.publish("games", path)
        program = f"import sqlite3; sqlite3.connect({str(path)!r}, timeout=0).execute('BEGIN IMMEDIATE')"
        other = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "database is locked" in other.stderr


@on(a={"share": [FILES | {"exclude": ["*.log"]}]}, b={"deliver": [FILES]})
async def test_drain_lists_what_was_left_out_by_its_name(start, a, b):
    await save(a, "files/wall-street-journal", "files/debug.log", "files/data.tmp")
    assert tree(b) == ["files/wall-street-journal"]
    result = await a.peer.drain()
    assert {str(a.work / "files/debug.log"), str(a.work / "files/data.tmp")} <= set(result.not_covered)


@on(a={"share": [FILES]}, b={"deliver": [FILES]})
async def test_log_of_duckdb_stays_and_fails_a_drain(start, a, b):
    (a.work / "files/batch.duckdb").write_bytes(bytes(8) + b"DUCK" + bytes(100))
    await save(a, "files/batch.duckdb.wal", "files/other.wal")
    assert tree(b) == ["files/batch.duckdb", "files/other.wal"]
    assert list((await a.peer.drain(deadline=20)).unpublished) == [str(a.work / "files/batch.duckdb.wal")]


@on(a={"share": [MODELS | {"mirror": True}]}, b={"deliver": [MODELS]})
async def test_offload_refuses_a_folder_whose_secret_no_other_node_has(start, a, b):
    await save(a, "models/checkpoint-1/.env", "models/checkpoint-1/weights")
    with pytest.raises(OperationFailed, match=r"\.env is not part of the published folder"):
        await a.peer.offload("models", a.work / "models/checkpoint-1", copies=1)
    assert (a.work / "models/checkpoint-1/.env").exists()


@on(a=MIRROR, b=MIRROR)
async def test_other_trainers_version_replaces_a_folder_and_its_secret_stays(start, a, b):
    await save(a, "models/checkpoint-1/.env", "models/checkpoint-1/weights")
    await save(b, "models/checkpoint-1/weights")
    assert (a.work / "models/checkpoint-1/weights").read_text().startswith("b ")
    assert [path.read_text()[0] for path in a.work.rglob(".env")] == ["a"]


@on(a={"share": [{"kind": "dataset"}]}, b={"deliver": [{"kind": "dataset"}]})
async def test_empty_json_replaces_no_content(start, a, b):
    await save(a, "dataset/index.json", text='{"rows": 1}')
    (a.work / "dataset/index.json").write_text("")
    await trio.sleep(120)
    assert (b.work / "dataset/index.json").read_text() == '{"rows": 1}'


@on(a={"share": [MODELS | {"mirror": True}]}, b={"deliver": [MODELS]}, late={"deliver": [MODELS]})
async def test_upgrade_withdraws_the_secrets_that_were_sent(start, a, b, late):
    await late.stop(cleanly=True)
    with (
        mock.patch.object(CredentialNames, "__contains__", return_value=False),
        knowing_no_token(),
    ):
        (a.work / "models/notes.txt").write_text(token_of(a))
        await save(a, "models/.env", "models/best", "models/checkpoint-1/.env", "models/checkpoint-1/weights")
        assert len(tree(b)) == 5
        await a.stop(cleanly=True)
    with closing(sqlite3.connect(a.data / "index.db")) as index, index:
        as_format_2(index)
    await start(a)
    await trio.sleep(60)
    await start(late)
    await until_quiet()
    assert tree(late) == ["models/best", "models/checkpoint-1/weights"]
    assert len(tree(a)) == 5 and (await a.peer.drain()).complete
