"""This version opens each release's folders and buckets, shows all they held, and continues their work.

From 0.2.0 on, peers are first checked alone, so that none can get back from another what it has lost.
"""

import hashlib
import json
import shutil
import struct
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ringgossip.client import Client
from tests.helpers.cluster import free_port
from tests.helpers.forked import EarlierDate
from tests.helpers.release_cases import at_release
from tests.helpers.waiting import TIMEOUT, until
from tests.released.contents import (
    append,
    by_bytes,
    by_game_ids,
    by_games,
    by_reading,
    by_target,
    change,
    checkpoint,
    digest,
    each_file,
    each_game,
    exact_tree,
    games_digest,
    games_in,
    model,
    next_weights,
    play,
    save,
    select,
    write,
)
from tests.released.sandbox import HOST, Sandbox, becomes, get
from tests.released.stored import Stored, like

pytestmark = pytest.mark.slow


def may_read(old: Stored, node: str, name: str) -> bool:
    """Return whether the stored certificate of `node` gets a model from alpha's HTTPS port."""
    address, credentials = old.status("alpha")["https"], old.root / node / "credentials"
    with suppress(OSError):
        return get(address, f"/models/alpha/{name}", tls=True, credentials=credentials)[0] == 200
    return False


def arrives_apart(old: Stored, folder: str, source: Path, describe: Callable[[Path], Any]) -> None:
    """Wait until a database that was begun anew is in `NODE+ID/`, beside the `folder` of its node."""
    pattern = f"{folder}+*/{source.name}"
    becomes(lambda: [describe(path) for path in old.root.glob(pattern)], [describe(source)])


# --- 0.1.0 ----------------------------------------------------------------------------------------


def adopt_inodes(data: Path) -> None:
    """Write the unpacked files' inodes and times into the index, as in an upgrade on the same disk."""
    index = data / "index.db"
    for record, path in change(index, "SELECT record, path FROM holdings"):
        stat = (data / path).stat()
        values = stat.st_mtime_ns, stat.st_ctime_ns, stat.st_ino, record
        change(index, "UPDATE holdings SET mtime = ?, ctime = ?, inode = ? WHERE record = ?", *values)
    for (root,) in change(index, "SELECT root FROM partials"):
        inode = (data / f"partial/{root.hex()}.part").stat().st_ino
        change(index, "UPDATE partials SET inode = ? WHERE root = ?", inode, root)
    for kind, path in change(index, "SELECT kind, path FROM sources WHERE kind != 'games'"):
        stat = Path(path).stat()
        signature = struct.pack("<qqqQ", stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_ino)
        change(index, "UPDATE sources SET signature = ? WHERE kind = ? AND path = ?", signature, kind, path)


def check_hashes(folder: Path, files: dict[str, Any]) -> None:
    for name, expected in files.items():
        content = (folder / name).read_bytes()
        assert [len(content), hashlib.blake2b(content).hexdigest()] == expected, name


def test_0_1_replicas_a_partial_download_and_a_pending_sync(sandbox: Sandbox) -> None:
    old, nodes = Stored(sandbox, "0.1.0"), ("alpha", "beta")
    expected = {one["artifact"]: one for one in old.expected["artifacts"]}
    for node in nodes:
        old.fill_in("*/node.yaml", f"@PORT_{node.upper()}@", str(free_port(HOST)))
        adopt_inodes(old.data(node))
        old.start(node)
    until(lambda: old.expected["later"].keys() <= old.listed("beta").keys())
    for node in nodes:
        found = old.catalog(node)
        assert sorted(found) == sorted(expected)
        for text, one in expected.items():
            assert (found[text]["sequence"], found[text]["unlisted"]) == (one["sequence"], one["unlisted"])
            if not one["unlisted"]:
                assert found[text]["size"] == one["size"]
                old.confirms(node, text, *one["holders"])
        check_hashes(old.data(node) / "replicas", old.expected["replicas"][node])
    check_hashes(old.data("beta") / "replicas", old.expected["later"])
    check_hashes(old.root, old.expected["users_files"])
    assert old.status("beta")["counters"]["chunk_bytes_received"] <= old.expected["may_travel"]

    old.publish("alpha", "models", save(old.root / "alpha/files/best.pth", model(9)))
    assert old.listed("beta")["models/alpha/best.pth"].sequence == 3
    sandbox.run("enroll", "authority", "--node", "delta")


# --- 0.2.0 ----------------------------------------------------------------------------------------


def bearer(old: Stored, node: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {(old.data(node) / 'https/token').read_text().strip()}"}


def test_0_2_large_database_in_an_index_of_format_2(sandbox: Sandbox) -> None:
    """The peer compares each chunk with the hashes in its index before it sends it."""
    old = Stored(sandbox, "0.2.0")
    token = bearer(old, "vault")
    old.start("vault")
    old.check_catalog("vault")
    for span, expected in old.expected["large"].items():
        headers = token | {"Range": f"bytes={span}"}
        code, _, body = get(old.status("vault")["https"], "/games/vault/huge.db", headers, tls=True)
        assert (code, digest(body)) == (206, expected)


def test_0_2_collected_games_keep_their_numbers_and_the_users_marks(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.2.0")
    expected, seed = old.expected["collected"], old.start("alpha")["address"]
    path = old.check_collected("alpha")
    marks = "SELECT game_id, excluded_from_training, my_note FROM games"
    marks += " WHERE excluded_from_training OR my_note NOTNULL ORDER BY 1"
    assert (games_digest(path), select(path, marks)) == (expected["rows"], expected["marks"])
    newer = [game["game_id"] for game in expected["since"] if game["sequence"] > expected["cursor"]]
    assert [game["game_id"] for game in old.collected("alpha", 0, expected["cursor"])["since"]] == newer

    old.start("beta", RINGGOSSIP_SEEDS=seed)
    source = play(old.root / "beta/files/selfplay.db", range(40, 43))
    change(source, "UPDATE games SET winner = 2 WHERE game_id = 'game-3'")
    old.publish("beta", "games", source)
    games = old.collects("alpha", [3, 40, 41, 42], expected["sequence"])["since"]
    assert {game["game_id"]: game["revision"] for game in games if game["revision"] != 1} == {"game-3": 2}
    assert select(path, marks) == expected["marks"]


def test_0_2_folders_keys_tokens_and_orders(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.2.0")
    token, joined = bearer(old, "alpha"), old.expected["joined"]
    seeds = [old.start(node)["address"] for node in ("alpha", "beta")]
    for node in ("alpha", "beta"):
        assert old.status(node)["gossip_key"] == old.expected["nodes"][node]["gossip_key"]
        old.check_catalog(node)
    for folder, name in (("files", "checkpoint/shards/two.pth"), ("data/saved", "policy.pth")):
        body = get(old.status("alpha")["https"], f"/models/alpha/{name}", token, tls=True)[2]
        assert digest(body) == digest((old.root / "alpha" / folder / name).read_bytes())
    assert may_read(old, "beta", "policy.pth") and not may_read(old, "gamma", "policy.pth")

    # The node that had joined returns without its token, and brings the others together.
    old.fill_in("spot/data/credentials/token.json", "@SEEDS@", json.dumps(seeds))
    assert old.start_token_node("spot", "peer") == joined
    new = old.start_token_node("new", "join", "@spot.token", RINGGOSSIP_SEEDS=seeds[0])
    old.meets("beta", "alpha", joined, new)
    old.check_catalog("spot")
    old.confirms("alpha", "models/alpha/checkpoint/", "alpha", "beta")
    old.confirms("alpha", "games/beta/selfplay.db", "alpha", "beta")
    old.confirms("alpha", rented := f"games/{joined}/rented.db", "alpha", joined)
    old.check_nothing_was_fetched("alpha", "beta")
    assert {name: by_bytes(old.root / name) for name in old.expected["files"]} == old.expected["files"]

    folder = save(old.root / "alpha/files/checkpoint/step.txt", b"1300\n").parent
    assert old.publish("alpha", "models", folder)["sequence"] == 3
    assert by_target(old.wait("beta", "models", "checkpoint", "--newer-than", 2)) == by_bytes(folder)
    beyond_its_rights = save(old.root / "beta/files/other.pth", model(8))
    sandbox.run("publish", "models", beyond_its_rights, "--data", old.data("beta"), codes=(1, 2))
    assert "models/beta/other.pth" not in old.listed("beta")
    old.ask("alpha", "retire", "token.order")
    becomes(lambda: old.catalog("alpha")[rented]["unlisted"], "retired")
    assert sandbox.json("enroll", "authority", "--node", "gamma")["generation"] == 2


# --- 0.3.0 ----------------------------------------------------------------------------------------


def test_0_3_bucket_serves_a_new_node_and_takes_the_next_version(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.3.0")
    files, text = old.root / "scribe/files", "games/scribe/archive.db"
    objects = [path for part in ("files", "patches") for path in (old.root / "bucket" / part).rglob("*")]
    before = {path: by_bytes(path) for path in objects if path.is_file()}
    old.start("heir")
    old.start("scribe")
    old.check_catalog("scribe")
    old.check_files("scribe")
    assert games_digest(old.wait("heir", "games", "archive.db")) == games_digest(files / "archive.db")
    for kind, name in (("games", "archive.jsonl"), ("models", "final.pth"), ("models", "parts")):
        assert by_target(old.wait("heir", kind, name)) == by_bytes(files / name)
    assert "models/scribe/wrong.pth" not in old.listed("heir")

    source = play(files / "archive.db", range(1915, 1920))
    assert old.publish("scribe", "games", source, copies=0)["sequence"] == 5
    old.confirms("scribe", text, "(bucket)")
    assert games_digest(old.restore(text)) == games_digest(source)
    assert {path: by_bytes(path) for path in before} == before


def test_0_3_token_extensions(sandbox: Sandbox) -> None:
    """The token ended in 2025. Its node has the extension on disk, and a new node learns it from alpha."""
    old = Stored(sandbox, "0.3.0")
    old.remember("spot")
    assert old.start_token_node("spot", "peer") == old.expected["joined"]
    old.meets("spot", old.expected["joined"])
    old.remember("alpha")
    seed = old.start("alpha")["address"]
    old.meets("alpha", old.start_token_node("new", "join", "@spot.token", RINGGOSSIP_SEEDS=seed))
    assert old.ask("alpha", "extend", "late.order")["token"] == old.expected["tokens"]["late"]


def test_0_3_versions_pins_deliveries_and_rights(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.3.0")
    old.remember("alpha")
    old.remember("beta")
    alpha, beta = old.start("alpha", RINGGOSSIP_HTTPS=f"{HOST}:0"), old.start("beta")
    check_0_3_nodes(old, "alpha", "beta")
    versions = old.ask("beta", "versions", "models", "best.pth")["versions"]
    assert [like(one, old.expected["versions"][0]) for one in versions] == old.expected["versions"]
    for number in (1, 2, 3):
        assert old.wait("beta", "models", "best.pth", "--version", number).read_bytes() == model(number)
    path = old.check_collected("alpha", "go19")
    notes = select(path, "SELECT game_id, my_note FROM games WHERE my_note NOTNULL ORDER BY 1")
    assert [games_digest(path), notes] == old.expected["collected"]["rows"]
    assert may_read(old, "rented", "best.pth") and not may_read(old, "rented", "step-3.pth")
    assert may_read(old, "beta", "step-3.pth")

    # `rented` has no seed. It brings the others together, since it remembers them.
    old.remember("rented", alpha=alpha["address"], beta=beta["address"])
    old.start("rented")
    old.meets("beta", "alpha", "rented")
    old.confirms("alpha", "models/alpha/best.pth", "alpha", "beta", "rented")
    old.confirms("alpha", "models/alpha/pinned.bin", "alpha", "beta")
    old.confirms("alpha", "games/beta/moves.jsonl", "alpha", "beta")
    old.check_nothing_was_fetched("alpha", "beta", "rented")
    check_0_3_nodes(old, "alpha", "beta", "rented")
    continue_0_3_models(old)
    continue_0_3_games(old)
    assert all("/best." in text for text, one in old.catalog("rented").items() if one["complete"])


def check_0_3_nodes(old: Stored, *nodes: str) -> None:
    for node in nodes:
        old.check_catalog(node)
        assert sorted(old.status(node)["pinned"]) == sorted(old.expected["nodes"][node]["pinned"])
    old.check_files("alpha", "beta")
    for expired in ("step-2.pth", "brief.bin"):
        assert not (old.root / "beta/delivered" / expired).exists()


def continue_0_3_models(old: Stored) -> None:
    """Only its ledger lets beta replace what it delivered. What the user changed or pinned there stays."""
    files, delivered = old.root / "alpha/files", old.root / "beta/delivered"
    save(files / "tuned.pth", model(19))
    old.wait("beta", "models", "tuned.pth", "--newer-than", 1)
    assert old.listed("alpha")["models/alpha/best.pth"].sequence == 4, "a scan undid the rollback"
    checksum = f"{hashlib.sha256(model(5)).hexdigest()}  best.pth\n".encode()
    new = {"best.pth": model(5), "best.pth.sha256": checksum, "best.pth.meta.json": b'{"seed": 5}\n'}
    for path in [save(files / name, content) for name, content in new.items()]:
        old.arrives(f"beta/delivered/{path.name}", path)
    assert old.listed("beta")["models/alpha/best.pth"].sequence == 5
    assert old.wait("rented", "models", "best.pth", "--newer-than", 4).read_bytes() == model(5)
    old.ask("alpha", "rollback", "models", "best.pth", "--to", 3, "--timeout", TIMEOUT)
    old.arrives("beta/delivered/best.pth.meta.json", save(old.root / "third.json", b'{"seed": 3}\n'))
    assert (delivered / "best.pth").read_bytes() == model(3)

    folder = save(files / "other/sharded/two.bin", model(18)).parent
    old.publish("alpha", "models", folder)
    old.arrives("beta/delivered/sharded", folder)
    old.arrives("beta/delivered/step-4.pth", save(files / "step-4.pth", model(10)))
    until(lambda: "models/alpha/step-3.pth" not in old.listed("beta"))
    assert old.catalog("beta")["models/alpha/step-3.pth"]["unlisted"] == "expired"
    old.check_files("beta/delivered/tuned.pth", "beta/delivered/step-1.pth")


def continue_0_3_games(old: Stored) -> None:
    append(lines := old.root / "beta/files/moves.jsonl", range(60, 70))
    before = old.expected["nodes"]["beta"]["artifacts"]["games/beta/moves.jsonl"]["metadata"]
    assert old.publish("beta", "games", lines)["metadata"]["jsonl_epoch"] == before["jsonl_epoch"]
    old.arrives("alpha/delivered/beta/moves.jsonl", lines)
    old.publish("beta", "games", play(old.root / "beta/files/selfplay.db", range(115, 118), "go19"))
    old.collects("alpha", range(115, 118), old.expected["collected"]["sequence"], "go19")


# --- 0.4.0 ----------------------------------------------------------------------------------------

PUBLIC_METADATA = {"board_type", "num_players", "games_total", "games_completed", "jsonl_epoch", "file_epoch"}


def check_node(old: Stored, node: str) -> None:
    """An ended name may be forgotten, but must not return. An author need not show its snapshots."""
    found, expected, name = old.catalog(node), old.expected["nodes"][node], old.status(node)["node"]
    listed = sorted(text for text, one in expected.items() if not one["unlisted"])
    assert sorted(text for text, one in found.items() if not one["unlisted"]) == listed
    for text in found.keys() & expected.keys():
        assert found[text]["unlisted"] == expected[text]["unlisted"], text
    for text in listed:
        one, keys = found[text], like(expected[text], ("sequence", "size", "root", "metadata", "path"))
        keys["metadata"] = like(keys["metadata"], PUBLIC_METADATA & keys["metadata"].keys())
        if one["origin"] == name and one["kind"] != "models" and not one["path"]:
            keys["path"] = None
        old.check_artifact(one, keys)
    old.check_files(node)


def test_0_4_pruned_bucket_keeps_deleted_games_and_earlier_epochs(sandbox: Sandbox) -> None:
    old, text = Stored(sandbox, "0.4.0", by_games), "games/scribe/rolling.db"
    old.start("heir")
    old.start("scribe")
    check_node(old, "scribe")
    source = play(old.root / "scribe/files/rolling.db", range(1050, 1055))
    assert old.publish("scribe", "games", source, copies=0)["sequence"] == 3
    old.confirms("scribe", text, "(bucket)")
    sandbox.stop("scribe")
    expected = old.expected["restorable"] | {text: by_games(source)}
    assert {version: by_games(old.restore(version)) for version in expected} == expected

    kinds = {"moves.ndjson": "games", "eval.log": "files", "step-8.pth": "models", "step-9.pth": "models"}
    for name, kind in kinds.items():
        assert by_games(old.wait("heir", kind, name)) == old.expected["files"][f"scribe/files/{name}"]
    old.collects("heir", [*range(1000, 1050), *range(2000, 2012), *range(2100, 2115), *range(3000, 3068)])
    assert "models/scribe/step-7.pth" not in old.listed("heir")


def test_0_4_start_join_epochs_cutoffs_and_deliveries(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.4.0", by_games)

    def flags(node: str, shared: str, delivered: str) -> list[str]:
        home = old.root / node
        return ["--share", f"{shared}={home / shared}", "--deliver", f"{delivered}={home / delivered}"]

    old.remember("trainer")
    old.remember("player")
    token = old.data("trainer") / "join.token"
    ended = token.read_text()
    seed = old.start("trainer", "start", "--may", "all", *flags("trainer", "models", "games"))["address"]
    check_node(old, "trainer")
    assert by_games(old.check_collected("trainer")) == old.expected["collected"]["rows"]

    until(lambda: token.read_text() != ended, "`start` to extend the token, and write its address into it")
    shutil.copy(token, old.root / "player")
    player = old.start(
        "player", "join", f"@{old.root}/player/join.token", *flags("player", "games", "models")
    )
    assert player["name"] == old.expected["player"]
    old.start("new", "join", "@new/join.token", *flags("new", "games", "models"), RINGGOSSIP_SEEDS=seed)
    check_0_4_newcomer(old)
    sandbox.stop("new")

    old.check_nothing_was_fetched("trainer", "player")
    for node in ("trainer", "player"):
        check_node(old, node)
    for name in ("inbox/candidate-1.pth", "models/step-1.pth", "models/global_step1", "games/batch.db"):
        assert not (old.root / "player" / name).exists()
    continue_0_4_games(old)
    continue_0_4_models(old)
    sandbox.run("enroll", "trainer/data", "--node", "later", "-o", "later")


def check_0_4_newcomer(old: Stored) -> None:
    """A node that joins with the old token gets the earlier epoch and offloaded games, but nothing ended."""
    collected, files = old.expected["collected"], old.expected["files"]
    found = old.collects("new", [game["game_id"].removeprefix("game-") for game in collected["since"]])
    assert by_games(Path(found["path"])) == collected["rows"]
    for author in (old.expected["former"], old.expected["player"]):
        old.arrives(f"new/board/{author}/train.log", files[f"trainer/board/{author}/train.log"])
    for name in ("step-2.pth", "step-3.pth", "global_step3/weights.pt"):
        old.arrives(f"new/models/{name}", files[f"player/models/{name}"])
    assert [text for text in old.listed("new") if old.expected["nodes"]["trainer"][text]["unlisted"]] == []


def continue_0_4_games(old: Stored) -> None:
    """A database and a log continue their epochs. A database that is recreated leaves its games behind."""
    games, player, before = (
        old.root / "player/games",
        old.expected["player"],
        old.expected["nodes"]["trainer"],
    )
    play(games / "selfplay.db", range(50, 53))
    play(old.root / "new.db", range(400, 425)).replace(games / "arena.db")
    play(old.root / "new.db", range(500, 515)).replace(games / "batch.db")
    with (old.root / f"trainer/board/{player}/train.log").open() as follower:
        follower.read()
        added = append(log := old.root / "player/logs/train.log", range(2110, 2120))
        old.arrives(f"trainer/board/{player}/train.log", log)
        assert follower.read() == added
    numbers = [*range(50, 53), *range(400, 425), *range(500, 515)]
    old.collects("trainer", numbers, old.expected["collected"]["sequence"])
    old.arrives(f"trainer/copies/{player}/selfplay.db", games / "selfplay.db")
    old.arrives(f"trainer/games/{player}/selfplay.db", games / "selfplay.db")
    for name in ("arena.db", "batch.db"):
        arrives_apart(old, f"trainer/games/{player}", games / name, by_games)
        old.check_files(f"trainer/games/{player}/{name}")
    epochs = {f"games/{player}/selfplay.db": "jsonl_epoch", f"files/{player}/train.log": "file_epoch"}
    for text, key in epochs.items():
        assert old.listed("trainer")[text].metadata.get(key) == before[text]["metadata"].get(key)
    old.check_files("trainer/data/replicas")
    for text in (f"games/{player}/arena.db", f"games/{player}/batch.db"):
        old.arrives(f"trainer/data/replicas/{text}@{before[text]['sequence']}", before[text]["path"])


def continue_0_4_models(old: Stored) -> None:
    """Only its ledgers let the player replace and remove deliveries. The series spans its two authors."""
    old.arrives("player/models/first.pth", save(old.root / "trainer/models/first.pth", model(30)))
    assert "models/trainer/wrong.pth" not in old.listed("trainer"), "a scan undid the withdrawal"
    seeds = {
        "inbox/candidate-1.pth": 31,
        "inbox/candidate-2.pth": 32,
        "models/wrong.pth": 33,
        "models/step-4.pth": 4,
    }
    saved = {name: save(old.root / "trainer/models" / Path(name).name, model(seeds[name])) for name in seeds}
    saved["models/latest"] = save(old.root / "trainer/run/latest", b"global_step3")
    for name, source in saved.items():
        old.arrives(f"player/{name}", source)
    old.arrives("player/models/global_step2", "gone")  # It had expired, and the pointer has moved on.
    until(lambda: f"models/{old.expected['former']}/step-2.pth" not in old.listed("player"))
    listed, withdrawn = old.listed("player"), "models/trainer/wrong.pth"
    assert "models/trainer/step-3.pth" in listed
    assert listed[withdrawn].sequence > old.expected["nodes"]["player"][withdrawn]["sequence"]


# --- 0.5.0 ----------------------------------------------------------------------------------------


def start_0_5(old: Stored, node: str, **variables: str) -> Any:
    """Start a node by the command that made its data folder. The members that it remembers do not answer."""
    home = old.root / node
    models, games = f"models={home}/models", f"games={home}/games"
    match node:
        case "trainer":
            words = ["start", "--may", "games,files", "--mirror", models, "--deliver", games]
        case "standby":
            words = ["join", f"@{home}/join.trainer.token", "--mirror", models, "--deliver", models]
        case "player" | "new":
            words = ["join", f"@{home}/join.token", "--share", games, "--deliver", models]
        case _:
            words = ["peer"]
    if (old.data(node) / "index.db").exists():
        old.remember(node)
    return old.start(node, *words, **variables)


def offloaded(old: Stored, node: str, name: str) -> bytes:
    return old.wait(node, "models", name, "--version", old.expected["offloaded"][name]).read_bytes()


def test_0_5_remembered_marker_refuses_another_bucket(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.5.0", by_games)
    bucket = old.root / "bucket"
    [marker] = bucket.rename(old.root / "unmounted").glob("identity/*")
    (bucket / "identity").mkdir(parents=True)
    other = save(bucket / "identity" / f"{marker.name[:-16]}{'f' * 16}", b"")
    start_0_5(old, "scribe")
    check_node(old, "scribe")
    old.reports("scribe", "bucket_failing")
    sandbox.stop("scribe")
    assert [path for path in bucket.rglob("*") if path.is_file()] == [other]


def test_0_5_pruned_bucket_keeps_its_marker_and_an_offloaded_version(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.5.0", by_games)
    start_0_5(old, "heir")
    start_0_5(old, "scribe")
    games = play(old.root / "scribe/files/archive.db", range(1032, 1035))
    for kind, file in (("models", save(games.with_name("result.pth"), model(44))), ("games", games)):
        text = f"{kind}/scribe/{file.name}"
        before = old.expected["nodes"]["scribe"][text]["sequence"]
        assert old.publish("scribe", kind, file, copies=0)["sequence"] == before + 1
        old.confirms("scribe", text, "(bucket)")
    assert offloaded(old, "scribe", "result.pth") == model(40)
    sandbox.stop("scribe")
    assert by_games(old.restore("games/scribe/archive.db")) == by_games(games)
    assert by_bytes(old.root / "bucket/identity") == by_bytes(old.root / "bucket-copy/identity")

    # The heir has never run, and reads the copy of the bucket.
    for kind, name in (("games", "archive.db"), ("models", "result.pth")):
        assert by_games(old.wait("heir", kind, name)) == old.expected["files"][f"scribe/files/{name}"]
    folder = old.root / "scribe/models/checkpoint-20"
    assert by_target(old.wait("heir", "models", folder.name)) == by_bytes(folder)
    assert offloaded(old, "heir", "result.pth") == model(40)
    assert "models/scribe/checkpoint-10/" not in old.listed("heir")


def test_0_5_mirror_tokens_restored_runs_and_an_overlay(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.5.0", by_games)
    tokens = {path: path.read_text() for path in old.data("trainer").glob("join*.token")}
    seed = start_0_5(old, "trainer")["address"]
    check_node(old, "trainer")
    assert by_games(old.check_collected("trainer")) == old.expected["collected"]["rows"]
    old.reports("trainer", "mirror_holds_back")

    until(lambda: all(path.read_text() != ended for path, ended in tokens.items()), "the tokens' extension")
    for node in ("player", "standby"):
        assert start_0_5(old, node, RINGGOSSIP_SEEDS=seed)["name"] == old.expected["names"][node]
    start_0_5(old, "new", RINGGOSSIP_SEEDS=seed)
    check_0_5_newcomer(old)
    for node in ("trainer", "player", "standby"):
        check_node(old, node)
        old.check_nothing_was_fetched(node)
    for name in ("draft.pth", "checkpoint-200/pytorch_model.bin", "checkpoint-400"):
        assert not (old.root / "player/models" / name).exists()
    assert not (old.root / "trainer/models/value-7.pth").exists()
    sandbox.stop("new")

    continue_0_5_mirror(old)
    sandbox.stop("standby")
    for node in ("worker", "tight"):
        start_0_5(old, node, RINGGOSSIP_SEEDS=seed)
    continue_0_5_games(old)

    # Expired deliveries go, except what a reader added to them.
    for name in ("policy-900.pth", "value-7.pth"):
        old.arrives(f"player/models/{name}", "gone")
    for folder in ("player/models/checkpoint-200", "player/models/checkpoint-300"):
        old.arrives(folder, {"eval.json": old.expected["files"][f"{folder}/eval.json"]})


def check_0_5_newcomer(old: Stored) -> None:
    """A node that joins with the old token gets held-back names and a lost run's games, but nothing ended."""
    collected = old.expected["collected"]
    found = old.collects("new", [game["game_id"].removeprefix("game-") for game in collected["since"]])
    assert by_games(Path(found["path"])) == collected["rows"]
    for name, content in old.expected["files"].items():
        if name.startswith(("trainer/board/", "player/models/")) and not name.endswith("eval.json"):
            old.arrives(f"new/{name.partition('/')[2]}", content)
    assert [text for text in old.listed("new") if old.expected["nodes"]["trainer"][text]["unlisted"]] == []


def continue_0_5_mirror(old: Stored) -> None:
    """Only the trainer's index has the names that were once in its folder."""
    run = old.root / "trainer/models"
    saved = [checkpoint(run, 400), save(run / "policy-1000.pth", model(7)), save(run / "final.pth", model(8))]
    for path in saved:
        for node in ("player", "standby"):
            old.arrives(f"{node}/models/{path.name}", path)
    shutil.rmtree(run / "checkpoint-300")
    for name in ("policy-900.pth", "checkpoint-300/"):
        old.unlists("player", f"models/trainer/{name}")
    assert "models/trainer/value-7.pth" in old.listed("player"), "it has no successor"
    old.ask("trainer", "expire", run)
    old.unlists("player", "models/trainer/value-7.pth")
    for node in ("player", "standby"):
        old.ask(node, "gc")
    assert offloaded(old, "player", "final.pth") == model(4)

    # The second trainer deleted this delivery. It returns only on request, and no delivery is published.
    assert not (old.root / "standby/models/checkpoint-100").exists()
    requested = old.wait("standby", "models", "checkpoint-100", "--delivered")
    assert by_target(requested) == by_bytes(run / "checkpoint-100")
    assert [text for text in old.catalog("standby") if old.expected["names"]["standby"] in text] == []


def continue_0_5_games(old: Stored) -> None:
    """The player's databases continue, and the restored worker replaces nothing that it has lost."""
    player, before = old.expected["names"]["player"], old.expected["nodes"]["trainer"]
    games = play(old.root / "player/games/selfplay.db", range(25, 28))
    study = play(old.root / "player/logs/study.db", range(925, 928))
    old.arrives(f"trainer/games/{player}/selfplay.db", games)
    old.arrives(f"trainer/board/{player}/study.db", study)
    text = f"games/{player}/selfplay.db"
    epoch = before[text]["metadata"].get("jsonl_epoch")
    assert old.listed("trainer")[text].metadata.get("jsonl_epoch") == epoch
    old.arrives("trainer/games/tight/large.db", old.expected["overlay"])

    log = old.root / "worker/logs/train.log"
    old.arrives("trainer/games/worker/rented.db", old.root / "worker/games/rented.db")
    old.arrives("trainer/board/worker/train.log", log)
    append(log, range(760, 763))
    old.arrives("trainer/board/worker/train.log", log)
    numbers = [*range(25, 28), *range(600, 630), *range(740, 748), *range(750, 753)]
    old.collects("trainer", numbers, old.expected["collected"]["sequence"])
    for text in ("files/worker/train.log", "games/worker/rented.db"):
        old.arrives(f"trainer/data/replicas/{text}@{before[text]['sequence']}", before[text]["path"])
    old.check_files("trainer/data/replicas")


# --- 0.6.0 ----------------------------------------------------------------------------------------

# Games that the player has deleted, by where the vault keeps them.
IN_PREDECESSOR = {f"game-{number}" for number in range(200, 205)}
IN_CHANGED_REPLICA = {f"game-{number}" for number in range(300, 304)}


def start_0_6(old: Stored, node: str, **variables: str) -> Any:
    """Like `start_0_5`."""
    home = old.root / node
    models, games, join = f"models={home}/models", f"games={home}/games", ["join", f"@{home}/join.token"]
    words = {
        "trainer": ["start", "--may", "games,models", "--mirror", models, "--deliver", games],
        "standby": [*join, "--mirror", models, "--deliver", models],
        "player": [*join, "--deliver", models, "--share", games],
        "new": [*join, "--deliver", models],
    }
    if (old.data(node) / "index.db").exists():
        old.remember(node)
    return old.start(node, *words.get(node, ["peer"]), **variables)


def played(old: Stored) -> set[str]:
    """Return the ids of the player's games. The others are the scribe's."""
    return {game for game in old.expected["games"] if int(game.removeprefix("game-")) < 1000}


def has_collected(old: Stored, node: str, games: set[str]) -> None:
    """Wait until a node has collected at least these games, as they were played."""
    until(lambda: old.ask(node, "collected").get("games"), f"{node} to collect")
    path = Path(old.ask(node, "collected")["path"])
    becomes(lambda: like(each_game(path), games), like(old.expected["games"], games))


def delivers(old: Stored, folder: str, files: dict[str, Any]) -> None:
    """Wait until a folder has these files. It may have more, such as those of a reader."""
    for name, content in files.items():
        if isinstance(content, dict):
            delivers(old, f"{folder}/{name}", content)
        else:
            old.arrives(f"{folder}/{name}", content)


def test_0_6_extracts_and_predecessors_keep_their_deleted_games(sandbox: Sandbox) -> None:
    """The vault has never collected, so it can have those games only from what 0.6.0 kept."""
    old = Stored(sandbox, "0.6.0", by_reading)
    start_0_6(old, "vault", RINGGOSSIP_COLLECT="{enabled: true, min_free_bytes: 0}")
    old.ask("vault", "gc")
    has_collected(old, "vault", played(old) - IN_CHANGED_REPLICA)
    [changed] = old.data("vault").glob("damaged/*.changed")
    assert like(each_game(changed), IN_CHANGED_REPLICA) == like(old.expected["games"], IN_CHANGED_REPLICA)


def test_0_6_pruned_bucket_gives_the_last_save_and_takes_the_next(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.6.0", by_reading)
    start_0_6(old, "heir")
    delivers(old, "heir/models", old.expected["folders"]["scribe/models"])
    has_collected(old, "heir", old.expected["games"].keys() - played(old))
    sandbox.stop("heir")

    start_0_6(old, "scribe")
    folder = checkpoint(old.root / "scribe/models", 30)
    old.wait("scribe", "models", folder.name)
    old.confirms("scribe", "models/scribe/checkpoint-30/", "(bucket)")
    sandbox.stop("scribe")
    shutil.rmtree(old.root / "bucket/members", ignore_errors=True)  # Its address would be dialled.
    start_0_6(old, "heir")
    old.arrives("heir/models/checkpoint-30", folder)


def test_0_6_mirror_with_joint_saves_history_and_linked_games(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.6.0", by_reading)
    folders, names = old.expected["folders"], old.expected["names"]
    seed = start_0_6(old, "trainer")["address"]
    assert by_reading(old.root / "trainer/games") == folders["trainer/games"]
    has_collected(old, "trainer", played(old))

    for node in ("player", "standby"):
        assert start_0_6(old, node, RINGGOSSIP_SEEDS=seed)["name"] == names[node]
    start_0_6(old, "new", RINGGOSSIP_SEEDS=seed)
    for node in ("new", "player", "standby"):
        delivers(old, f"{node}/models", folders["trainer/models"])
    has_collected(old, "new", played(old) - IN_PREDECESSOR - IN_CHANGED_REPLICA)
    for name, stored in old.expected["models"].items():
        assert stored["listed"] or not (old.root / "new/models" / name).exists()
    sandbox.stop("new")
    for folder in ("trainer/first-run", "trainer/models", "player/games"):
        assert by_reading(old.root / folder) == folders[folder]

    continue_0_6_mirror(old)
    games = play(old.root / "player/games/selfplay.db", range(600, 603))
    old.arrives(f"trainer/games/{names['player']}/selfplay.db", games)
    old.collects("trainer", range(600, 603), old.expected["collected"]["sequence"])
    assert by_reading(old.root / "trainer/games" / names["player"]).keys() == folders["player/games"].keys()


def continue_0_6_mirror(old: Stored) -> None:
    """`versions: 3` still has the first `best.pth`. The next save spares a reader's files."""
    run, versions = old.root / "trainer/models", old.expected["models"]["best.pth"]["versions"]
    first = min(versions, key=int)
    old.ask("trainer", "rollback", "models", "best.pth", "--to", first, "--timeout", TIMEOUT)
    old.arrives("player/models/best.pth", versions[first])

    saved = [checkpoint(run, 400), save(run / "model.pth", model(9)), save(run / "latest", b"checkpoint-400")]
    (run / ".linking.tmp").symlink_to("checkpoint-400")
    saved.append((run / ".linking.tmp").replace(run / "last"))
    for path in saved:
        for node in ("player", "standby"):
            old.arrives(f"{node}/models/{path.name}", path)
    delivered, before = old.root / "player/models", old.expected["folders"]["player/models"]
    assert by_reading(delivered / "notes.txt") == before["notes.txt"]
    for name in ("checkpoint-200", "checkpoint-300"):
        assert by_reading(delivered / name / "eval.json") == before[name]["eval.json"]


# --- 0.7.0 ----------------------------------------------------------------------------------------


def start_0_7(old: Stored, node: str, **options: Any) -> Any:
    """Like `start_0_5`."""
    home = old.root / node
    models, games, join = f"models={home}/models", f"games={home}/games", ["join", f"@{home}/join.token"]
    words = {
        "trainer": ["start", "--mirror", models, "--exclude", "wandb", "--deliver", games],
        "player": [*join, "--deliver", models, "--share", games],
        "new": [*join, "--deliver", models, "--deliver", games],
        "rank-0": ["peer", "--mirror", models, "--deliver", models, "--share", games],
        "spare": ["peer", "--mirror", models, "--deliver", models],
        "heir": ["peer", "--deliver", models, "--deliver", games],
    }
    if (old.data(node) / "index.db").exists():
        old.remember(node)
    return old.start(node, *words[node], RINGGOSSIP_DRAIN_SECONDS="0", **options)


def test_0_7_previous_save_can_be_rolled_back_within_its_week(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.7.0", by_reading)
    an_hour_later = {"time.time": EarlierDate(time.time() - old.expected["stopped_at"] - 3600)}
    start_0_7(old, "player", constants=an_hour_later, RINGGOSSIP_SEEDS=sandbox.silent_address())
    models = old.expected["models"]
    for name in ("tuned.pt", "best-0.9/model.pt", "step-3/DONE", "actor/weights.pt"):
        assert by_reading(old.wait("player", "models", name)) == models[name][0]
    delivers(old, "player/models", old.expected["folders"]["player/models"])

    previous = old.ask("player", "versions", "models", "actor/weights.pt")["versions"][1]["sequence"]
    old.ask("player", "rollback", "models", "actor/weights.pt", "--to", previous, "--save", "--copies", 0)
    overwritten = {name: contents[1] for name, contents in models.items() if len(contents) > 1}
    assert overwritten.keys() == {"actor/weights.pt", "latest"}
    delivers(old, "player/models", overwritten)
    for name, newest in old.expected["folders"]["player/models"][
        "experts"
    ].items():  # No record names them all.
        path = old.root / "player/models/experts" / name
        until(lambda path=path, newest=newest: by_reading(path) not in (newest, "gone"), f"{name} to go back")


def test_0_7_mirror_with_a_truncated_save_markers_and_rotated_games(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.7.0", by_reading)
    folders, player = old.expected["folders"], old.expected["names"]["player"]
    seed = start_0_7(old, "trainer")["address"]
    for name, content in folders["player/games"].items():
        assert by_reading(old.wait("trainer", "games", name, "--origin", player)) == content

    assert start_0_7(old, "player", RINGGOSSIP_SEEDS=seed)["name"] == player
    start_0_7(old, "new", RINGGOSSIP_SEEDS=seed)
    delivers(old, "new/games", folders["trainer/games"])
    delivers(
        old, "new/models", folders["trainer/models"] | dict.fromkeys(("step-1", "step-4", "wandb"), "gone")
    )
    for folder in ("trainer/models", "player/links", "player/inbox", "player/games"):
        assert by_reading(old.root / folder) == folders[folder]

    step = [name.replace("-3/", "-4/") for name in old.expected["models"] if "-3/" in name]
    overwritten = ["actor/weights.pt", "critic/weights.pt", "latest"]
    overwritten += (f"experts/{name}" for name in folders["trainer/models"]["experts"])
    saved = write(old.root / "trainer/models", [*step, "base.pt", "tuned.pt", *overwritten], seed=4)
    append(games := old.root / "player/games/results.log", [104])
    delivers(old, "player/models", saved | like(folders["player/models"], ["tuned.pt"]))  # The reader's own.
    for folder in ("links", "inbox"):
        old.arrives(f"player/{folder}/base.pt", saved["base.pt"])
    old.arrives(f"trainer/games/{player}/results.log", games)


def test_0_7_job_on_two_machines_resumes_from_its_last_whole_step(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.7.0", by_reading)
    folders = old.expected["folders"]
    whole = like(folders["rank-0/models"], ["global_step2"]) | {
        "global_step1": "gone",
        "global_step3": "gone",
    }
    start_0_7(old, "heir")  # It has only the bucket.
    delivers(old, "heir/games/rank-0", folders["rank-0/games"])
    delivers(old, "heir/models", whole)
    sandbox.stop("heir")

    start_0_7(old, "spare", RINGGOSSIP_SEEDS=start_0_7(old, "rank-0")["address"])
    delivers(old, "spare/models", whole)
    assert by_reading(old.root / "rank-0/models") == folders["rank-0/models"]
    for node in ("rank-0", "spare"):
        old.ask(node, "wait", "models", "--all", "--delivered", "--set-aside", "--timeout", TIMEOUT)
        delivers(old, f"{node}/models", whole)
        old.arrives(f"{node}/models/latest", f"12 bytes, {digest(b'global_step2')}")

    of_rank_0 = [f"global_step3/{name}" for name in folders["rank-0/models"]["global_step3"]]
    saved = write(old.root / "rank-0/models", [*of_rank_0, "latest"], seed=1)
    saved |= write(old.root / "spare/models", ["global_step3/rank_1_optim_states.pt"], seed=1)
    for node in ("rank-0", "spare"):
        delivers(old, f"{node}/models", saved)


# --- 0.8.0 ----------------------------------------------------------------------------------------


def start_0_8(old: Stored, node: str, **options: Any) -> Any:
    """Like `start_0_5`."""
    models, games, npz, files = (
        f"{kind}={old.root / node / kind}" for kind in ("models", "games", "npz", "files")
    )
    words = {
        "trainer": ["start", "--mirror", models, "--commits", "--deliver", games],
        "player": ["peer", "--deliver", models, "--deliver", npz, "--deliver", files, "--share", games],
        "heir": ["peer", "--deliver", models],
    }
    if (old.data(node) / "index.db").exists():
        old.remember(node)
    return old.start(node, *words[node], RINGGOSSIP_DRAIN_SECONDS="0", **options)


def links_to_step(old: Stored, node: str, step: int) -> None:
    becomes(lambda: by_bytes(old.root / node / "models/run/last"), f"link to step-{step}")


def test_0_8_history_can_be_fetched_and_rolled_back_within_its_week(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.8.0", by_reading)
    an_hour_later = {"time.time": EarlierDate(time.time() - old.expected["stopped_at"] - 3600)}
    start_0_8(old, "player", constants=an_hour_later, RINGGOSSIP_SEEDS=sandbox.silent_address())
    for kind, names in old.expected["history"].items():
        listed = old.ask("player", "versions", kind)["versions"]
        for name, contents in names.items():
            numbers = [version["sequence"] for version in listed if version["name"] == name]
            found = [by_reading(old.wait("player", kind, name, "--version", number)) for number in numbers]
            assert [content for content in contents if content not in found] == [], name

    old.ask("player", "rollback", "models", "run/actor.pt", "--to", 1, "--save", "--copies", 0)
    links_to_step(old, "player", 1)
    for name in ("run/step-1/model.pt", "run/checkpoint-1/"):
        old.arrives(f"player/models/{name}", old.expected["history"]["models"][name][0])


def test_0_8_unsent_commits_leave_and_uncommitted_files_wait(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.8.0", by_reading)
    folders = old.expected["folders"]
    start_0_8(old, "heir")  # It has only the bucket.
    delivers(old, "heir/models", like(folders["player/models"], ["run", "side"]))
    links_to_step(old, "heir", 4)
    sandbox.stop("heir")

    start_0_8(old, "player", RINGGOSSIP_SEEDS=start_0_8(old, "trainer")["address"])
    links_to_step(old, "player", 6)
    delivers(old, "player/models/run", {"step-4": "gone", "step-7": "gone"})

    sent = old.ask("trainer", "commit", old.root / "trainer/models")["commit"]["files"]
    assert [name for name in sent if name.startswith("misc/")] == []
    delivers(old, "player/models", folders["trainer/models"])


# --- 0.9.0 ----------------------------------------------------------------------------------------


def start_0_9(old: Stored, node: str, seed: str = "") -> str:
    """Start a node, and return its address."""
    if (old.data(node) / "index.db").exists():
        old.remember(node)
    command = "start" if node == "trainer" else "peer"
    return old.start(node, command, RINGGOSSIP_SEEDS=seed or old.sandbox.silent_address())["address"]


def test_0_9_versions_in_dense_files_are_recovered(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.9.0", by_reading)
    seed = start_0_9(old, "keeper")
    assert by_reading(old.wait("keeper", "games", "large.db")) == old.expected["interrupted"]
    start_0_9(old, "pod", seed)
    becomes(lambda: by_reading(old.wait("keeper", "games", "large.db")), old.expected["unsent"])


def test_0_9_games_stay_and_neither_copies_nor_ended_names_are_published(sandbox: Sandbox) -> None:
    old = Stored(sandbox, "0.9.0", by_reading)
    seed = start_0_9(old, "trainer")
    start_0_9(old, "new", seed)
    for name, content in old.expected["games"].items():
        old.arrives(f"new/games/{name}", content)

    append(grown := old.root / "player/games/jobs/030/games.jsonl", [1])
    start_0_9(old, "player", seed)
    old.arrives("new/games/player/jobs/030/games.jsonl", grown)
    for node in ("player", "trainer"):
        sandbox.stop(node)  # A stop publishes whatever still waits.
    listed, expected = old.listed("new"), old.expected["listed"]
    assert listed.keys() == expected.keys()
    changed = [text for text, (sequence, _, _) in expected.items() if listed[text].sequence != sequence]
    assert changed == ["games/player/jobs/030/games.jsonl"]


# --- 0.10.0 ---------------------------------------------------------------------------------------


def unpack_0_10(sandbox: Sandbox) -> Stored:
    old = Stored(sandbox, "0.10.0", by_reading)
    old.adopt_signatures()
    return old


def start_upgraded(old: Stored, node: str, seed: str = "") -> str:
    """Start a node, and return its address."""
    old.remember(node)
    return old.start(node, RINGGOSSIP_SEEDS=seed or old.sandbox.silent_address())["address"]


def lines_below(folder: Path) -> list[str]:
    return sorted(line for file in folder.rglob("*.jsonl") for line in file.read_text().splitlines())


def test_0_10_displaced_saves_stay_and_written_lines_are_passed_on_once(sandbox: Sandbox) -> None:
    old = unpack_0_10(sandbox)
    start_upgraded(old, "one")
    for name in ("best.pth", "last.pth"):
        saved = old.expected["saves"]["one"][name]
        assert by_reading(old.wait("one", "models", name, "--origin", "one")) == saved

    becomes(lambda: lines_below(old.data("one") / "rescued"), old.expected["rescued"])
    heir = old.root / "one/selfplay/job-1/games.jsonl"
    becomes(lambda: lines_below(heir.parent), old.expected["taken over"])
    published = partial(old.wait, "one", "games", "job-1/games.jsonl", "--origin", "one")
    becomes(lambda: by_reading(published()), by_reading(heir))
    assert "rescued" in json.dumps(old.status("one")["problems"])


def test_0_10_lost_games_shared_out_files_and_outranked_models_are_delivered(sandbox: Sandbox) -> None:
    old = unpack_0_10(sandbox)
    models, games = old.expected["models"], old.expected["synced"]
    # It equals a file that the player deleted long ago, so it is no rename of that one.
    again = save(old.root / "player/games/results/again.jsonl", old.expected["deleted"].encode())
    seed = start_upgraded(old, "one")
    for node in ("two", "three", "player"):
        start_upgraded(old, node, seed)
    old.arrives("player/npz", old.expected["npz"])
    old.arrives("one/synced/player/results/again.jsonl", again)

    (last := old.root / "three/models/last.pth").write_bytes(model(3, 2))
    for node in ("one", "two", "player"):
        old.arrives(f"{node}/models", models | {"last.pth": by_reading(last)})
    for node in ("two", "three"):
        old.ask(node, "withdraw", f"models/{node}/best.pth")
    sequence = old.expected["listed"]["models/one/last.pth"][0]
    old.ask(
        "two", "rollback", "models", "last.pth", "--origin", "one", "--to", sequence, "--timeout", TIMEOUT
    )
    old.arrives("player/models", models | old.expected["saves"]["one"])

    synced = old.root / "one/synced"
    found = {
        str(path.relative_to(synced)): by_reading(path) for path in synced.rglob("*") if path.is_symlink()
    }
    assert found == games | {"player/results/again.jsonl": by_reading(again)}
    assert sum(text.endswith("/old.pth") for text in old.listed("player")) == 1


# --- 0.11.0 ---------------------------------------------------------------------------------------


def unpack_0_11(sandbox: Sandbox) -> Stored:
    old = Stored(sandbox, "0.11.0", by_reading)
    old.adopt_signatures()
    return old


def files_below(folder: Path) -> dict[str, Any]:
    paths = (path for path in folder.glob("[!.]*/**/[!.]*") if path.suffix in (".db", ".jsonl"))
    found = {str(path.relative_to(folder)): by_reading(path) for path in paths}
    return found | {path.name: by_reading(path) for path in folder.glob("*.jsonl")}


def second_path_of(old: Stored, first: str) -> str:
    """Return the second path that a file had on `two`."""
    stem = first.partition(".")[0]
    names = old.expected["folders"]["two/synced"]
    return next(name for name in names if name.startswith(f"{stem}.earlier-") and name[-3:] == first[-3:])


def test_0_11_second_paths_stay_return_and_end_with_their_versions(sandbox: Sandbox) -> None:
    old = unpack_0_11(sandbox)
    folders = {name: dict(files) for name, files in old.expected["folders"].items()}

    def all_are_delivered() -> None:
        for folder in ("one/synced", "one/copied", "two/synced", "three/synced"):
            becomes(partial(files_below, old.root / folder), folders[folder])

    seed = start_upgraded(old, "one")
    (old.root / "two/synced" / second_path_of(old, "two/live/own.db")).unlink()
    for node in ("two", "three", "player"):
        start_upgraded(old, node, seed)
    jobs = {name: content for name, content in folders["one/synced"].items() if "/jobs/" in name}
    folders["three/synced"] |= jobs  # It was replaced before the upgrade, so it gets no games of its name.
    all_are_delivered()
    old.check_nothing_was_fetched("one")

    first = "player/live/selfplay.db"
    old.ask("player", "withdraw", f"games/{first}", "--up-to", old.expected["earlier"][first])
    for node in ("one", "two", "three"):
        del folders[f"{node}/synced"][second_path_of(old, first)]
    all_are_delivered()


def test_0_11_deleted_games_are_repaired_after_their_keeper_is_lost(sandbox: Sandbox) -> None:
    old = unpack_0_11(sandbox)
    deleted = old.expected["deleted games"]
    keeper = deleted["keepers"][0]
    (heir,) = {"four", "five", "six"} - set(deleted["keepers"])
    start_upgraded(old, heir, start_upgraded(old, keeper))

    def held() -> set[int]:
        versions = old.ask(heir, "versions", "games", "old.db", "--origin", "cleaner")["versions"]
        return {version["sequence"] for version in versions if heir in version["holders"]}

    until(lambda: "games/cleaner/old.db" in old.listed(heir))
    until(lambda: deleted["version"] in held(), "the repair of the deleted games")
    sandbox.stop(keeper)
    assert by_reading(old.wait(heir, "games", "old.db", "--version", deleted["version"])) == deleted["before"]


# --- 0.12.0 ---------------------------------------------------------------------------------------


def unpack_0_12(sandbox: Sandbox) -> Stored:
    old = Stored(sandbox, "0.12.0", committed="committed")
    old.adopt_signatures()
    return old


def start_0_12(old: Stored, node: str, seed: str = "", *, within_the_week: bool = True) -> str:
    """Start a node, by default an hour after its stop, and return its address."""
    old.remember(node)
    an_hour_later = {"time.time": EarlierDate(time.time() - old.expected["stopped_at"] - 3600)}
    variables = {"RINGGOSSIP_SEEDS": seed or old.sandbox.silent_address(), "RINGGOSSIP_DRAIN_SECONDS": "0"}
    return old.start(node, constants=an_hour_later if within_the_week else {}, **variables)["address"]


def gives(old: Stored, node: str, versions: dict[str, Any]) -> None:
    """Check the content of versions, which are written as `KIND/ORIGIN/NAME@NUMBER`."""
    assert versions
    with Client(old.data(node)) as client:
        for version, content in versions.items():
            text, _, number = version.rpartition("@")
            kind, origin, name = text.rstrip("/").split("/", 2)
            found = client.wait_for(kind, name, origin=origin, version=int(number), timeout=TIMEOUT)
            assert by_target(Path(found.path)) == content, version


@pytest.mark.parametrize("node", ["player", "trainer", "rank-0"])
def test_0_12_each_node_alone_gives_its_versions(sandbox: Sandbox, node: str) -> None:
    old = unpack_0_12(sandbox)
    start_0_12(old, node)
    gives(old, node, old.expected["versions"][node])
    assert {text: one.sequence for text, one in old.listed(node).items()} == old.expected["listed"][node]


def test_0_12_overwritten_and_deleted_versions_can_be_rolled_back(sandbox: Sandbox) -> None:
    old = unpack_0_12(sandbox)
    stored = old.expected["versions"]["player"]
    start_0_12(old, "trainer", start_0_12(old, "player"))
    old.meets("trainer", "player")

    def roll_back(kind: str, name: str, *flags: str) -> None:
        old.ask("trainer", "rollback", kind, name, "--to", 1, *flags, "--copies", 1, "--timeout", TIMEOUT)
        old.arrives(f"player/{kind}/{name}", stored[f"{kind}/trainer/{name}@1"])

    for name in ("model.safetensors", "checkpoint-100/", "boards/hex8_2p.safetensors"):
        roll_back("models", name)
    roll_back("npz", "replay.npz")
    roll_back("dataset", "shard-1.bin")
    roll_back("models", "run/actor.safetensors", "--save")
    old.arrives("player/models/run/latest", stored["models/trainer/run/latest@1"])


def test_0_12_unsent_commit_leaves_and_every_folder_goes_on(sandbox: Sandbox) -> None:
    old = unpack_0_12(sandbox)
    stored = old.expected["versions"]["trainer"] | old.expected["versions"]["player"]
    start_0_12(old, "trainer", start_0_12(old, "player", within_the_week=False), within_the_week=False)
    for name in ("run/actor.safetensors", "run/latest"):
        old.arrives(f"player/models/{name}", stored[f"models/trainer/{name}@4"])
    delivers(old, "player/models/run", {"step-3": "gone", "step-5": "gone"})

    old.ask("trainer", "commit", old.root / "trainer/committed", "--copies", 1, "--timeout", TIMEOUT)
    delivers(old, "player/models", old.expected["folders"]["trainer/committed"])
    old.arrives("player/models/checkpoint-600", checkpoint(old.root / "trainer/models", 600))
    rollouts = save(old.root / "player/rollouts/batch-2.bin", b"another batch")
    old.arrives("trainer/rollouts/player/batch-2.bin", rollouts)

    games = old.root / "player/games"
    play(games / "selfplay.db", range(35, 40))
    earlier_games = by_reading(games / "again.db")
    play(old.root / "again.db", range(300, 320)).replace(games / "again.db")
    delivered = old.root / "trainer/games/player"
    becomes(partial(by_reading, delivered / "selfplay.db"), by_reading(games / "selfplay.db"))
    arrives_apart(old, "trainer/games/player", games / "again.db", by_reading)
    becomes(partial(by_reading, delivered / "again.db"), earlier_games)
    kept = ["games/player/again.db@1", "games/player/cleaned.db@1", "models/trainer/best.safetensors@3"]
    gives(old, "trainer", like(stored, kept))


# --- 0.13.0 ---------------------------------------------------------------------------------------

MIRRORS_0_13 = ("checkpoints", "shards", "steps", "experts")
SHARDS_0_13 = ("policy/model-00001-of-00002.safetensors", "policy/model-00002-of-00002.safetensors")


def unpack_0_13(sandbox: Sandbox, *, in_place: bool = True) -> Stored:
    """Unpack as after an upgrade in place, or else as after a restore from a backup."""
    old = Stored(sandbox, "0.13.0")
    if in_place:
        old.adopt_signatures()
    for node in ("trainer", "player", "uploader", "actor"):
        old.remember(node)
    return old


def start_0_13(old: Stored, node: str, seed: str = "", *, within_the_week: bool = True) -> str:
    """Like `start_0_12`, but also for a node that has never run."""
    an_hour_later = {"time.time": EarlierDate(time.time() - old.expected["stopped_at"] - 3600)}
    variables = {"RINGGOSSIP_SEEDS": seed or old.sandbox.silent_address(), "RINGGOSSIP_DRAIN_SECONDS": "0"}
    return old.start(node, constants=an_hour_later if within_the_week else {}, **variables)["address"]


def has_exactly(old: Stored, folder: str, files: dict[str, Any], describe: Any = by_target) -> None:
    becomes(partial(each_file, old.root / folder, describe), files)


class Consumer:
    """A trainer's program. It takes every item from its inbox, and fails if one was not due."""

    def __init__(self, old: Stored, trainer: str, worker: str, due: Any, may_return: Any = ()) -> None:
        """`due` and `may_return` are pairs of an item's path in the inbox and its content."""
        self._inbox, self._outbox = old.root / trainer / "inbox", old.root / worker / "outbox"
        self._worker = worker
        self._due = Counter(map(tuple, due))
        self._may_return = Counter(map(tuple, may_return))
        self._taken: Counter[tuple[str, str]] = Counter()

    def takes_all(self, last: str) -> None:
        """Let the worker write one more item. Take items until all have come, and its outbox is empty."""
        item = save(self._outbox / last, b"\0" + last.encode())
        self._due[f"{self._worker}/{last}", by_bytes(item)] += 1
        until(self._take, "the due items, and an empty outbox")

    def _take(self) -> bool:
        for name, content in each_file(self._inbox).items():
            (self._inbox / name).unlink()
            self._taken[name, content] += 1
        assert self._taken - self._due - self._may_return == Counter()
        return self._due <= self._taken and not each_file(self._outbox)


def test_0_13_history_of_deltas_gives_every_version_without_its_author(sandbox: Sandbox) -> None:
    old = unpack_0_13(sandbox)
    start_0_13(old, "player")
    gives(old, "player", old.expected["versions"])
    sequences = {text: artifact.sequence for text, artifact in old.listed("player").items()}
    assert like(sequences, old.expected["listed"]) == old.expected["listed"]
    has_exactly(old, "player/models", old.expected["folders"]["player/models"])
    assert exact_tree(old.root / "player/dataset") == old.expected["data set"]


@pytest.mark.parametrize("how", ["upgraded", *at_release("restored")])
def test_0_13_queue_gives_each_due_item_once_also_after_a_kill(sandbox: Sandbox, how: str) -> None:
    """A restored inbox is another folder, so what was taken while its peer was off may come once more."""
    in_place = how == "upgraded"
    old = unpack_0_13(sandbox, in_place=in_place)
    may_return = () if in_place else old.expected["unseen items"]
    consumer = Consumer(old, "trainer", "player", old.expected["items"], may_return)
    start = partial(start_0_13, old, within_the_week=in_place)
    start("player", start("trainer"))
    if not in_place:  # Until the peer has checked this folder, it cannot tell a taken item from a lost one.
        until((old.root / "trainer/inbox/player/unread-0.bin").exists, "the first new item")
    consumer.takes_all("after-the-upgrade.bin")

    for node in ("player", "trainer"):
        sandbox.kill(node)
    start("player", start("trainer"))
    consumer.takes_all("after-the-kill.bin")


def games_below(folder: Path) -> Counter[str]:
    return Counter(game for games in each_file(folder, games_in).values() for game in games)


def test_0_13_games_of_a_replaced_player_keep_their_paths_and_go_on(sandbox: Sandbox) -> None:
    old = unpack_0_13(sandbox)
    stored = old.expected["games"]["trainer/games"]
    delivered, shared = old.root / "trainer/games", old.root / "player/games"
    for name in stored:
        if name.endswith(".db"):
            (delivered / name).unlink()
    seed = start_0_13(old, "trainer", within_the_week=False)
    has_exactly(old, "trainer/games", stored, by_game_ids)
    before = games_below(delivered)

    start_0_13(old, "player", seed, within_the_week=False)
    becomes(partial(games_below, delivered), before | games_below(shared))
    with (shared / "growing.jsonl").open("a") as file:  # It ends in half a line.
        file.write('95", "moves": "00"}\n')
    play(shared / "selfplay.db", range(60, 65))
    play(shared / "restored.db", range(155, 160))
    becomes(partial(games_below, delivered), before | games_below(shared))
    assert each_file(delivered).keys() == stored.keys()
    old.arrives("trainer/games/player/growing.jsonl", shared / "growing.jsonl")


@pytest.mark.release
def test_0_13_newcomer_gets_the_last_whole_save_and_the_trainers_paths(sandbox: Sandbox) -> None:
    old = unpack_0_13(sandbox)
    seed = start_0_13(old, "player")
    start_0_13(old, "newcomer", seed)
    has_exactly(old, "newcomer/models", old.expected["folders"]["player/models"])
    becomes(partial(exact_tree, old.root / "newcomer/dataset"), old.expected["data set"])

    start_0_13(old, "trainer", seed)
    games = partial(each_file, describe=by_game_ids)
    old.meets("newcomer", "trainer")
    becomes(lambda: games(old.root / "newcomer/games") == games(old.root / "trainer/games"), True)
    assert games(old.root / "newcomer/games").keys() == old.expected["games"]["trainer/games"].keys()


def save_step_7(trainer: Path) -> None:
    """Write the next save into three mirrors, and delete what each of them rotates."""
    shutil.copytree(trainer / "checkpoints/checkpoint-600", trainer / "checkpoint-700")
    weights = trainer / "checkpoint-700/model.safetensors"
    weights.write_bytes(next_weights(weights))
    (trainer / "checkpoint-700/trainer_state.json").write_text('{"global_step": 700}')
    (trainer / "checkpoint-700").rename(trainer / "checkpoints/checkpoint-700")
    shutil.rmtree(trainer / "checkpoints/checkpoint-500")

    for name in SHARDS_0_13:
        (trainer / "shards" / name).write_bytes(next_weights(trainer / "shards" / name))
    index = trainer / "shards/policy/model.safetensors.index.json"
    index.write_bytes(index.read_bytes())
    (trainer / "shards/policy/config.json").write_text('{"step": 7}')

    run = trainer / "steps/run"
    (run / "step-7").mkdir()
    for name in ("actor.safetensors", "critic.safetensors"):
        (run / "step-7" / name).write_bytes(next_weights(run / "step-6" / name))
    (run / "latest").write_text("step-7")
    shutil.rmtree(run / "step-6")


@pytest.mark.release
def test_0_13_mirrors_go_on_and_roll_back_through_their_deltas(sandbox: Sandbox) -> None:
    """After two more saves, the first is at the far end of each chain of deltas."""
    old = unpack_0_13(sandbox)
    trainer = old.root / "trainer"
    start_0_13(old, "player", start_0_13(old, "trainer"))
    delivers(old, "player/models", old.expected["last save"])

    save_step_7(trainer)
    save(trainer / "dataset/train/part-3.bin", b"\0 the third part")
    (trainer / "dataset/current.bin").unlink()
    (trainer / "dataset/current.bin").symlink_to("train/part-3.bin")
    (trainer / "dataset/train/part-2.bin").unlink()
    (trainer / "dataset/cache").rmdir()
    saved = {name: file for mirror in MIRRORS_0_13 for name, file in each_file(trainer / mirror).items()}
    has_exactly(old, "player/models", saved)
    becomes(partial(exact_tree, old.root / "player/dataset"), exact_tree(trainer / "dataset"))

    def roll_back(kind: str, name: str, *flags: str) -> None:
        old.ask("trainer", "rollback", kind, name, "--to", 1, *flags, "--copies", 1, "--timeout", TIMEOUT)

    roll_back("models", "checkpoint-100")
    for name in (SHARDS_0_13[0], "run/step-1/actor.safetensors", "experts/layer-0/expert-0.safetensors"):
        roll_back("models", name, "--save")
    delivers(old, "player/models", old.expected["first save"])
    old.arrives("player/models/run/step-7", "gone")
    for name in ("train/part-0.bin", "train/part-1.bin"):
        roll_back("dataset", name)
        old.arrives(f"player/dataset/{name}", old.expected["versions"][f"dataset/trainer/{name}@1"])


@pytest.mark.release
def test_0_13_bucket_alone_gives_the_last_save_the_games_and_the_untaken_items(sandbox: Sandbox) -> None:
    old = unpack_0_13(sandbox)
    folders = old.expected["folders"]
    start_0_13(old, "successor", within_the_week=False)
    has_exactly(old, "successor/models", folders["uploader/models"])
    has_exactly(old, "successor/games", old.expected["games"]["uploader/games"], by_game_ids)
    has_exactly(old, "successor/inbox", folders["uploader/inbox"])
    sandbox.stop("successor")
    assert each_file(old.root / "successor/inbox") == folders["uploader/inbox"]


@pytest.mark.release
def test_0_13_uploader_serves_a_missed_save_and_adds_to_its_bucket(sandbox: Sandbox) -> None:
    old = unpack_0_13(sandbox)
    folders = old.expected["folders"]
    start_0_13(old, "actor", start_0_13(old, "uploader"))
    taken = {name: file for name, file in folders["uploader/models"].items() if "optimizer" not in name}
    has_exactly(old, "actor/models", taken)
    Consumer(old, "uploader", "actor", folders["uploader/inbox"].items()).takes_all("after-the-upgrade.bin")

    saved = checkpoint(old.root / "uploader/models", 400)
    append(games := old.root / "actor/games/selfplay.jsonl", range(30, 40))
    old.arrives("uploader/games/actor/selfplay.jsonl", games)
    old.arrives("actor/models/checkpoint-400", saved)
    sandbox.stop("actor")
    old.ask("uploader", "drain", "--deadline", TIMEOUT)
    sandbox.stop("uploader")
    assert by_bytes(old.restore("games/actor/selfplay.jsonl")) == by_bytes(games)
    shutil.rmtree(old.root / "bucket/members")  # Its address would be dialled.
    start_0_13(old, "successor")
    old.arrives("successor/models/checkpoint-400", saved)
