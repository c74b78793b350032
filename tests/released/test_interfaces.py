"""This version has what the last release's manual shows: commands, keys, routes, metrics and Python names."""

import base64
import json
import os
import pkgutil
import random
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any

import click
import pytest

from ringgossip.cli.app import app
from ringgossip.simulation import read_story
from tests.helpers.cluster import free_port
from tests.helpers.forked import FOUNDER
from tests.helpers.waiting import TIMEOUT, until
from tests.released.contents import change, model, play, save
from tests.released.sandbox import HERE, HOST, Sandbox, get
from tests.released.surface import RELEASE, Facts, accepts

CONFIGURATIONS = ("node.yaml", "variables: ")
PAGES = ("/", "/health", "/status", "/metrics", "/cluster", "/cluster/live", "/cluster/artifacts")


def takes(command: click.Command, fact: str) -> bool:
    """Return whether a command takes a flag like `--all`, `--data VALUE` or `--log json`."""
    flag, *values = fact.split()
    for option in command.params:
        if isinstance(option, click.Option) and flag in option.opts + option.secondary_opts:
            count = 0 if option.is_flag or option.count else option.nargs
            return len(values) == count and {*values} <= {"VALUE", *getattr(option.type, "choices", values)}
    return fact == "is there"


def test_commands_flags_and_python_names() -> None:
    facts = Facts()
    for subject in facts.recorded:
        if subject.startswith("ringgossip."):
            facts.name(subject, pkgutil.resolve_name(subject))
        elif subject.startswith("ringgossip"):
            command: Any = app
            for word in subject.split()[1:]:
                command = command.get_command(click.Context(command), word)
                assert command is not None, subject
            facts.check(subject, partial(takes, command))
    assert len(facts.lost) > 100 and facts.losses() == {}


def settings(value: Any, path: str) -> Iterator[str]:
    if isinstance(value, dict | list):
        for key, entry in value.items() if isinstance(value, dict) else enumerate(value):
            yield from settings(entry, f"{path}/{key}" if path else key)
    else:
        yield f"{path} = {json.dumps(float(value) if type(value) is int else value)}"


@pytest.mark.slow
def test_configurations_keep_their_meaning(sandbox: Sandbox) -> None:
    examples = RELEASE / "examples"
    show = partial(sandbox.json, "config", "show", "--origin")
    shown = {
        "node.yaml": show(RINGGOSSIP_CONFIG=str(examples / "node.yaml")),
        "node.yaml in short": show("--config", examples / "short.yaml"),
    }
    for name, variables in json.loads((examples / "variables.json").read_text()).items():
        shown[f"variables: {name}"] = show(**variables)
    for subject, facts in Facts().recorded.items():
        if subject.startswith(CONFIGURATIONS):
            assert set(facts) - set(settings(shown[subject]["config"], "")) == set(), subject


def run_program(sandbox: Sandbox, name: str, *arguments: str) -> str:
    command = [sys.executable, HERE / name, *arguments]
    environment = os.environ | {"PYTHONPATH": str(HERE.parents[1])}
    return subprocess.check_output(command, cwd=sandbox.root, env=environment, text=True, timeout=3 * TIMEOUT)


@pytest.mark.slow
def test_stories_and_extensions_still_load(sandbox: Sandbox) -> None:
    assert read_story(RELEASE / "examples/story.yaml")
    run_program(sandbox, "examples/extensions.py")


class Tour:
    """Visits every command and page of a small cluster.

    `a` has a bucket, a mirror, a problem and a delivery. `b` joins by a token, and sends a model so slowly
    that a transfer is always under way. `python_calls.py` runs `c` and `d`.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox, self.root, self.facts = sandbox, sandbox.root, Facts()
        self.run = partial(sandbox.run, RINGGOSSIP_DATA="a")
        self.json = partial(sandbox.json, RINGGOSSIP_DATA="a")
        self.status_address = f"{HOST}:{free_port(HOST)}"

    def ask(self, line: str, *more: object, subject: str = "", **options: Any) -> Any:
        """Run a command, check its JSON and return it. The subject is its first word, unless one is given."""
        words = line.split()
        return self.facts.answer(f"{subject or words[0]} --json", self.json(*words, *more, **options))

    def without_a_peer(self) -> None:
        self.ask("init authority --cluster t")
        for node in ("a", "c", "gone"):
            self.ask(f"enroll authority --node {node} -o {node}-credentials --may games,models,files")
        hosts, flags = (
            HERE / "examples/distributed_hosts.yaml",
            "--node gpu-2 --data d --credentials a-credentials",
        )
        self.ask(f"config check {flags} --config", hosts, subject="config check")
        self.ask(f"config import {flags}", hosts, subject="config import")
        for target in ("systemd", "docker", "compose", "kubernetes", "vast", "prometheus", "grafana"):
            self.ask(f"export {target}", subject=f"export {target}")
        self.ask(
            "simulate --seed 1", HERE / "examples/spread.yaml", "--if", "pause: {at: 3, peer: 1, seconds: 1}"
        )
        self.ask("simulate --explore --seeds 1..2 --jobs 1", subject="simulate --explore", codes=(0, 1))
        assert self.ask("simulate --settings", subject="simulate --settings")["settings"]
        stories = self.ask("simulate --list", subject="simulate --list")["stories"]
        self.facts.among("the stories of the manual", [one["name"] for one in stories])
        self.facts.among("the topics of help", [one["topic"] for one in self.ask("help")["topics"]])
        self.run("publish", codes=(2,))

    def configure(self, node: str, **keys: object) -> None:
        keys |= {
            "cluster": "t",
            "node": node,
            "data": node,
            "credentials": f"{node}-credentials",
            "copies": 1,
        }
        keys |= {"role": "training", "listen": f"{HOST}:0", "disk": {"min_free_bytes": 0, "floor_bytes": 0}}
        (self.root / f"{node}.yaml").write_text(json.dumps(keys))

    def start(self) -> str:
        """Start `a` and `b`; return the name that `b` gets."""
        for folder in ("bucket", "shared", "mirrored", "committed"):
            (self.root / folder).mkdir()
        save(self.root / "shared/torn.npz", b"PK")
        command = ["sh", "-c", "env | grep ^RINGGOSSIP_ > ../env.tmp && mv ../env.tmp ../env"]
        self.configure(
            "a",
            zone="home",
            status=self.status_address,
            https=f"{HOST}:0",
            collect={"min_free_bytes": 0, "tables": [{"root": "matches", "by": ["board"]}]},
            share=[
                {"kind": "npz", "folder": "shared", "settle_seconds": 1},
                {"kind": "models", "folder": "mirrored", "mirror": True},
                {"kind": "files", "folder": "committed", "mirror": True, "commits": True},
            ],
            bucket={"url": f"file://{self.root}/bucket", "kinds": ["models"]},
            retention=[{"kind": "models", "versions": 3}],
            quota={"bytes_per_origin": "1 GB"},
            deliver=[{"kind": "models", "match": "best.pth", "folder": "delivered", "run": command}],
        )
        ready = self.sandbox.start(
            "a", "peer", "--config", "a.yaml", constants=FOUNDER, RINGGOSSIP_LOG="json"
        )
        seed = self.facts.answer("peer --json", ready)["address"]
        self.configure("c", seeds=[seed], collect=True, drain_seconds=0.1)
        terms = "--names spot-* --may games,models --reads games,models --expires 12h"
        (self.root / "token").write_text(self.ask(f"token authority --seeds {seed} {terms}")["token"])
        keys = {"JOIN": "@token", "DATA": "b", "LISTEN": f"{HOST}:0", "ROLE": "coordinator"}
        keys["BANDWIDTH"] = "{send_bytes_per_second: 100000}"
        return self.sandbox.start("b", "peer", **{f"RINGGOSSIP_{key}": keys[key] for key in keys})["name"]

    def publishing(self, other: str) -> None:
        self.ask(
            "publish games --board-type hex8 --num-players 2", play(self.root / "selfplay.db", range(12))
        )
        self.run("publish", "models", save(self.root / "best.pth", model(1)))
        slow = save(self.root / "slow.pth", random.Random(1).randbytes(48 << 20))
        self.run("publish", "models", slow, "--data", "b")
        until(lambda: self.ask("transfers", subject="transfers (transfers)")["transfers"])
        until(lambda: self.ask("transfers --data b", subject="transfers (uploads)")["uploads"])
        until(lambda: self.json("collected").get("games"))
        assert self.ask("collected --since 0")["since"]
        assert (
            self.ask("members")["members"] and self.ask("artifacts")["artifacts"] and self.ask("top")["nodes"]
        )
        self.ask("wait games selfplay.db")
        self.run("wait", "games", "none", "--timeout", 0, codes=(1,))
        self.ask("explain games/a/selfplay.db", other)
        self.ask("sync games --targets a")

    def lifecycle(self) -> None:
        for seed in (2, 3):
            flags = f"--keep-versions 3 --expires 30d --meta run=a7 --copies 1 --timeout {TIMEOUT}"
            self.run("publish", "models", save(self.root / "twice.pth", model(seed)), *flags.split())
        assert self.ask("versions models twice.pth")["versions"]
        self.ask("rollback models twice.pth --to 2 --timeout", TIMEOUT)
        self.ask("rollback models twice.pth --to 2 --save --timeout", TIMEOUT, subject="rollback --save")
        for command in ("pin", "unpin", "withdraw"):
            self.ask(command, "models/a/twice.pth")
        self.ask("offload models --copies 1 --timeout", TIMEOUT, save(self.root / "done.pth", model(4)))
        self.run("offload", "models", "done.pth", codes=(1, 2))
        self.run("publish", "models", save(self.root / "done.pth", model(5)))
        self.ask("withdraw models/a/done.pth --up-to 1", subject="withdraw --up-to")
        self.ask("gc --dry-run")
        self.ask("drain --deadline 0.1", codes=(0, 1))

    def mirroring(self) -> None:
        """A deleted name without a successor is held back until `expire`."""
        file = save(self.root / "mirrored/step-1.pth", model(6))
        (self.root / "mirrored/best-0.9").mkdir()
        save(self.root / "mirrored/best-0.9/model.pt", model(7))
        self.ask("wait models best-0.9/model.pt --timeout", TIMEOUT, subject="wait for a file in a folder")
        self.run("wait", "models", file.name, "--timeout", TIMEOUT)
        file.unlink()
        until(lambda: "mirror_holds_back" in [problem["code"] for problem in self.json("status")["problems"]])
        assert self.ask("expire mirrored --dry-run", subject="expire --dry-run")["would_expire"]
        assert self.ask("expire mirrored")["expired"]

    def delivering(self) -> None:
        found = self.ask("wait models best.pth --delivered --timeout 2m", subject="wait --delivered")[
            "artifact"
        ]
        self.facts.among("the path of wait --delivered", [found["path"].replace(str(self.root), "ROOT")])
        assert self.ask("wait models --all --delivered", subject="wait --all")["artifacts"]
        until((self.root / "env").exists, "the command of the delivery")
        variables = (self.root / "env").read_text().replace(str(self.root), "ROOT").replace("RINGGOSSIP_", "")
        self.facts.among("the variables of a delivery's command", variables.splitlines())

    def monitoring(self) -> None:
        self.ask("reachability")
        until(lambda: self.json("status")["shared"]["files"])
        assert self.ask("doctor --config a.yaml", codes=(1,))["checks"]
        self.configure("gone", share=[{"kind": "npz", "folder": "shared"}])
        self.ask("doctor --config gone.yaml --data gone", subject="doctor before the first start", codes=(1,))
        codes = [one["code"] for one in self.ask("status")["problems"]]
        self.facts.among("the code of a shared file that is refused", codes)
        self.facts.among("the code of a node that has drained", codes)
        self.event("an event as JSON", "PeerJoined")
        self.event("a line of RINGGOSSIP_LOG=json", "PeerJoined", "err")
        for path in PAGES:
            query = "?kind=games&text=self&node=a&lacking=no&files=yes&after=" if "artifacts" in path else ""
            code, headers, body = get(self.status_address, path + query)
            self.facts.among(f"GET {path}", [f"status {code}", headers.get_content_type()])
            if path == "/metrics":
                self.facts.among("metrics from the start", metrics(body.decode()))
            elif path != "/":
                page = self.facts.answer(f"GET {path}, its keys", json.loads(body))
                assert not query or page["artifacts"]

    def event(self, subject: str, name: str, stream: str = "out", node: str = "a") -> None:
        events = until(lambda: [one for one in self.sandbox.lines(node, stream) if one.get("event") == name])
        self.facts.answer(subject, events[0])

    def https(self) -> None:
        token, file = (self.root / "a/https/token").read_text().strip(), "/models/a/best.pth"
        address, root = (
            self.json("status")["https"],
            self.json("wait", "models", "best.pth")["artifact"]["root"],
        )
        bearer = {"Authorization": f"Bearer {token}"}
        for path, headers in (
            (file, {}),
            (file, {"Authorization": f"Basic {base64.b64encode(f':{token}'.encode()).decode()}"}),
            (file, bearer | {"Range": "bytes=9-", "If-Range": f'"{root}"'}),
            *((f"{file}?{query}", bearer) for query in ("sha256", "root=ROOT", "root=GONE")),
            ("/", bearer),
            ("/models/a/", bearer | {"Accept": "application/json"}),
        ):
            subject = f"HTTPS {path} with {', '.join(headers) or 'nothing'}"
            target = path.replace("ROOT", root).replace("GONE", "0" * len(root))
            code, answered, body = get(address, target, headers, tls=True)
            found = {
                f"status {code}": True,
                "ETag is the root": root in answered.get("ETag", ""),
                "a line for sha256sum": re.fullmatch(rb"[0-9a-f]{64} .+\n", body),
            }
            self.facts.among(subject, filter(found.get, found))
            if "Accept" in headers:
                assert self.facts.answer(f"{subject}, its keys", json.loads(body))

    def orders(self) -> None:
        self.ask("revoke authority @token --dry-run", subject="revoke --dry-run")
        self.ask(
            "revoke authority @token --keep-games-except none --dry-run", subject="revoke --keep-games-except"
        )
        self.ask("retire authority --node a --dry-run", subject="retire --dry-run")
        self.ask("retire authority --gone-for 1ms --dry-run", subject="retire --gone-for")
        self.ask("revoke authority gone -o retire.order")
        order = base64.b64decode("".join((self.root / "retire.order").read_text().splitlines()[1:-1]))
        (self.root / "retire.hex").write_text(order.hex())
        self.sandbox.run("rotate-keys", "authority", "-o", "key.order")
        self.sandbox.run("extend", "authority", "@token", "--expires", "7d", "-o", "extend.order")
        self.ask("extend authority @token --expires 30d")
        self.ask("retire retire.order")
        self.ask("rotate-keys key.order")

    def first_machine(self) -> None:
        """In a cluster that `start` has founded, no command needs the folder of the authority."""
        ask = partial(self.ask, RINGGOSSIP_DATA=str(self.root / "e"))
        (self.root / "e.yaml").write_text(json.dumps({"disk": {"min_free_bytes": 0, "floor_bytes": 0}}))
        ask("config check --config e.yaml", subject="config check before the first start")
        status_address = f"{HOST}:{free_port(HOST)}"
        words = f"start --config e.yaml --data e --listen {HOST}:0 --status {status_address}".split()
        words += ["--mirror", "models=e-out", "--commits", "--inbox", "rollouts=e-in"]
        self.facts.answer("start --json", self.sandbox.start("e", *words, constants=FOUNDER))
        self.committing()
        self.queueing()
        self.following_the_run(status_address)
        ask("token", subject="token alone")
        for line in (
            "token --names lab-* --may all -o lab.token",
            "extend @lab.token --expires 60d",
            "revoke @lab.token",
            "enroll --node f -o f-credentials",
            "retire --node f",
            "rotate-keys",
        ):
            ask(line, subject=f"{line.split()[0]} without DIR")
        ask("stop")

    def committing(self) -> None:
        """`g` is a worker. It holds the commits of `e`, and so has their history."""
        words = f"join @e/join.token --config e.yaml --data g --listen {HOST}:0".split()
        words += ["--deliver", "models=g-in", "--skip", "optimizer.pt", "--outbox", "rollouts=g-out"]
        self.facts.answer("join --json", self.sandbox.start("g", *words))
        folder = self.root / "e-out"
        for step in (1, 2, 3):
            (folder / f"step-{step}").mkdir()
            save(folder / f"step-{step}/model.pt", model(step, 0))
            (folder / "last").unlink(missing_ok=True)
            (folder / "last").symlink_to(f"step-{step}")
            save(folder / "latest", b"step-%d" % step)
            self.ask("commit e-out --data e --copies 1 --timeout", TIMEOUT)
        for name in ("latest", "last"):
            metadata = self.json("wait", "models", name, "--data", "g")["artifact"]["metadata"]
            self.facts.among(
                f"the metadata of a committed `{name}`", (f"/{line}" for line in settings(metadata, ""))
            )
        shutil.rmtree(folder / "step-1")
        self.ask("commit e-out --data e --copies 1 --timeout", TIMEOUT)
        assert self.ask("versions models --data e", subject="versions without a name")["versions"]

    def queueing(self) -> None:
        """An item of `g` stays in the inbox of `e`, because no program takes it."""
        save(self.root / "g-out/batch-1.bin", b"\0 a rollout")
        self.ask("wait rollouts --all --delivered --data e --timeout", TIMEOUT, subject="wait for a queue")
        worker = self.json("status", "--data", "g")["node"]
        items = (str(path.relative_to(self.root)) for path in self.root.glob("e-in/*/*"))
        self.facts.among("the path of an item", [item.replace(worker, "NODE") for item in items])
        batches = self.json("artifacts", "rollouts", "--data", "e")["artifacts"]
        names = [re.sub(r"\d+$", "NUMBER", batch["name"]).replace(worker, "NODE") for batch in batches]
        self.facts.among("the name of a batch", names)
        self.event("an item's event as JSON", "ArtifactDelivered", node="e")

    def following_the_run(self, status_address: str) -> None:
        """The worker loads a checkpoint, and the trainer shows that beside the waiting item."""
        words = "--after", "", "--data", "g", "--timeout", TIMEOUT
        path = self.ask("wait models", *words, subject="wait --after")["artifact"]["path"]
        self.facts.among("the path of wait --after", [re.sub(r"\d$", "N", os.path.relpath(path, self.root))])

        def has_all_figures() -> bool:
            status = self.json("status", "--data", "e")
            has_cost = any(checkpoint["cost_bytes"] is not None for checkpoint in status["checkpoints"])
            has_worker = any(queue["workers"] for queue in status["queues"])
            return has_cost and has_worker and any(reader["checkpoint"] for reader in status["readers"])

        until(has_all_figures, "the figures of the run")
        self.ask("status --data e", subject="status of a trainer")
        self.ask("top --data e", subject="top of a trainer")
        self.facts.among("metrics of a run", metrics(get(status_address, "/metrics")[2].decode()))

    def collecting_a_table(self) -> None:
        change(self.root / "elo.db", "CREATE TABLE matches(id TEXT PRIMARY KEY, board TEXT)")
        change(self.root / "elo.db", "INSERT INTO matches VALUES('m-1', 'hex8')")
        self.run("publish", "games", "elo.db")
        until(lambda: len(self.json("collected")["databases"]) == 2)


def metrics(text: str) -> Iterator[str]:
    """Yield each metric's name: alone, with its type, and with each of its labels."""
    yield from (f"{name} is a {kind}" for name, kind in re.findall(r"(?m)^# TYPE (\w+) (\w+)", text))
    for name, labels in re.findall(r"(?m)^(\w+)(\{.*\})?", text):
        yield name
        yield from (f"{name}{{{label}}}" for label in re.findall(r'(\w+)="', labels))


@pytest.mark.slow
def test_answers_of_commands_pages_and_python_calls(sandbox: Sandbox) -> None:
    tour = Tour(sandbox)
    tour.without_a_peer()
    other = tour.start()
    tour.publishing(other)
    tour.mirroring()
    tour.lifecycle()
    tour.delivering()
    tour.https()
    tour.orders()
    tour.facts.lost |= json.loads(run_program(sandbox, "python_calls.py", other))
    tour.monitoring()
    tour.collecting_a_table()
    tour.first_machine()
    logged = (line for line in sandbox.lines("a", "err") if {"similar", "sequence"} <= line.keys())
    tour.facts.answer("a summary in RINGGOSSIP_LOG=json", next(logged))
    assert tour.facts.losses() == {}
    unchecked = tour.facts.recorded.keys() - tour.facts.lost.keys()
    assert [subject for subject in unchecked if not subject.startswith(("ringgossip", *CONFIGURATIONS))] == []


# --- the checks themselves, on broken examples ----------------------------------------------------


def test_removed_key_changed_type_and_removed_flag_are_losses() -> None:
    facts = Facts()
    facts.answer("members --json", {"members": [{"name": 7, "state": "alive"}]})
    lost = facts.losses()["members --json"]
    assert {"/members[]/name str", "/members[]/role str"} <= set(lost) and "/members[]/state str" not in lost
    command = click.Command("one", params=[click.Option(["--log"], type=click.Choice(["text"]))])
    assert [fact for fact in ("--log text", "--log json", "--log", "--all") if takes(command, fact)] == [
        "--log text"
    ]


def test_only_compatible_signatures_are_accepted() -> None:
    assert accepts(lambda kind, name=0, new=0: 0, "(kind, name=...)")
    for broken in (
        lambda kind: 0,
        lambda kind, name: 0,
        lambda kind, *, name=0: 0,
        lambda kind, new=0, name=0: 0,
    ):
        assert not accepts(broken, "(kind, name=...)")
