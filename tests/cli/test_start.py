"""`ringgossip start`: the first run, later runs, and the mistakes of a new user."""

import json
import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from ringgossip.cli import last_start, main, start
from ringgossip.cli.journal import Journal
from ringgossip.client import Client
from ringgossip.config import load_config
from ringgossip.identity import Address
from ringgossip.identity.authority import DAY, create_cluster, enroll, retire
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.tokens import Token, join, make_token, read_token
from ringgossip.node import token_keeper
from ringgossip.service.host import open_peer
from tests.helpers.forked import Forked
from tests.helpers.waiting import TIMEOUT, until, until_async

Captured = pytest.CaptureFixture[str]
START = ["start", "--data", "a", "--listen", "127.0.0.1:0"]


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RINGGOSSIP_LISTEN", "127.0.0.1:0")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=os.pathsep)


@pytest.fixture
def no_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `start` do everything but run the peer."""
    monkeypatch.setattr(start, "run", lambda *_: 0)
    monkeypatch.setattr(start, "load_config_apart", load_config)


@contextmanager
def running(*words: str, constants: dict[str, float] | None = None) -> Iterator[str]:
    """Run a command until the block ends, and yield what it printed until it was ready."""
    said = Path(f"{words[0]}.out")
    said.unlink(missing_ok=True)  # Another peer may still write to it.
    process = Forked(words, said, said, cwd=Path.cwd(), constants=constants or {})
    try:
        until(lambda: "ready: " in said.read_text() or process.poll() is not None)
        assert process.poll() is None, said.read_text()
        yield said.read_text()
        os.kill(process.pid, signal.SIGINT)
        assert process.wait(TIMEOUT) == 0, said.read_text()
    finally:
        process.kill()


def token_of_a() -> Token:
    return read_token(Path("a/join.token").read_text())


@pytest.mark.slow
def test_first_and_second_run(capsys: Captured) -> None:
    with running(*START, "--share", "models=new/deep", "--deliver", "games=g", "--reads", "models") as said:
        assert "ringgossip join @join.token --deliver models=new/deep --share games=g\n" in said
        assert "a/authority" in said and Path("new/deep").is_dir()
        assert Path("a/join.token").stat().st_mode & 0o777 == 0o600
        first = token_of_a()
        assert first.seeds[0] in said and first.grant.reads == ("models",)
        # A second node on this machine needs a folder of its own, and has no right to publish models.
        assert main(["join", "@a/join.token", "--data", "a"]) == 1
        assert "--data" in capsys.readouterr().err
        with running("join", "@a/join.token", "--data", "b", "--share", "models=m") as joined:
            assert "--may games,npz,models" in joined
            assert "share_not_permitted" in [one["code"] for one in Client("b").status()["problems"]]
        here = Path.cwd()
        for verb in ("status", "doctor"):
            assert main([verb, "--data", "b"]) != 0
            advice = f"ringgossip join @{here}/a/join.token --data {here}/b --share models={here}/m`"
            assert advice in " ".join("".join(capsys.readouterr()).split())
        assert main(["extend", "a", "@a/join.token", "--expires", "40d"]) == 0
        assert first.grant.token in capsys.readouterr().out
        assert main(["config", "check", "--data", "a"]) == 0
        capsys.readouterr()
        for authority in ("a", "a/authority"):
            assert main(["token", authority, "--json"]) == 0
            made = json.loads(capsys.readouterr().out)
            assert made["seeds"] == list(first.seeds)
            for words in (["extend", authority, "--expires", "60d"], ["revoke", authority]):
                assert main([*words, made["name"], "--json"]) == 0
                assert json.loads(capsys.readouterr().out)["handed"]
    assert main([*START, "--reads", "all"]) == 2
    assert "--reads models" in capsys.readouterr().err
    with running(
        *START, "--advertise", "127.0.0.1:7001", "--may", "npz,games", "--deliver", "games=g"
    ) as said:
        assert f"--share models={here}/new/deep" in said and f"games={here}/g" not in said
        assert "a/authority" not in said
        assert (token_of_a().grant, token_of_a().seeds) == (first.grant, ("127.0.0.1:7001",))
    assert main(["status", "--data", "a"]) != 0
    advice = capsys.readouterr().err
    assert f"ringgossip start --data {here}/a" in advice and "--deliver" in advice and "--share" not in advice


def test_recorded_command_has_no_token() -> None:
    for token in ("ringgossip1_secret", "-", "@gone"):
        words = last_start.command_of("join", {"token": token, "config_path": None}, {}, Path("/b"))
        assert words == ["ringgossip", "peer", "--data", "/b"]


@pytest.mark.usefixtures("no_peer")
def test_moved_authority_is_named_as_the_cause(capsys: Captured) -> None:
    assert main(START) == 0
    Path("a/authority").rename("laptop")
    for words in ("token a", "extend a token-x --expires 1d", "revoke a token-x"):
        assert main(words.split()) != 0
        assert "no authority" in capsys.readouterr().err


def test_suggested_command_has_only_what_the_token_allows(capsys: Captured) -> None:
    create_cluster(Path("ours"), "ringrift")
    ours = Credentials.load(enroll(Path("ours"), "a")).certificate
    keeper = start._Invitation(Path(), ours, {}, Journal(), quiet=False)
    keeper.mirrored = {"--deliver": ("models=m",), "--share": ("games=g",)}
    token = make_token(Path("ours"), seeds=("127.0.0.1:1",), may=(), reads=())
    keeper._explain(token, Address("127.0.0.1", 1), is_guess=False)
    out, err = capsys.readouterr()
    assert "@join.token\n" in out and "read nothing" in out
    assert "--reads models" in err and "--may games" in err


@pytest.mark.usefixtures("no_peer")
@pytest.mark.parametrize("step", ["create_cluster", "enroll"])
def test_interrupted_first_run_is_completed(step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    real = getattr(start, step)

    def interrupted(*arguments: Path) -> None:
        real(*arguments)
        next(Path("a").glob(".*.new/*.key")).unlink()
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(start, step, interrupted)
        assert main(START) == 130
    assert main(START) == 0
    ours = Credentials.load(Path("a/credentials")).certificate
    assert main(START) == 0
    assert Credentials.load(Path("a/credentials")).certificate == ours
    assert sorted(path.name for path in Path("a").iterdir()) == ["authority", "credentials"]


@pytest.mark.usefixtures("no_peer")
@pytest.mark.parametrize("owner", ["joined", "enrolled", "beside node.yaml", "index"])
def test_no_cluster_is_created_for_a_node_of_another(owner: str, monkeypatch: pytest.MonkeyPatch) -> None:
    create_cluster(Path("theirs"), "ringrift")
    if owner == "joined":
        join(make_token(Path("theirs"), seeds=("127.0.0.1:1",)), Path("a/credentials"))
    elif owner == "enrolled":
        monkeypatch.setenv("RINGGOSSIP_CREDENTIALS", str(enroll(Path("theirs"), "gpu-1")))
    elif owner == "beside node.yaml":
        enroll(Path("theirs"), "gpu-1", Path())
        Path("node.yaml").write_text("{cluster: ringrift, node: gpu-1}")
    else:
        Path("a").mkdir()
        Path("a/index.db").touch()
    assert main(START) == 2
    assert not Path("a/authority").exists()


@pytest.mark.usefixtures("no_peer")
@pytest.mark.parametrize(
    "words",
    [
        "--share models",
        "--share modles=x",
        "--share files=.",
        "--mirror files=.",
        "--mirror games=g",
        "--deliver games=a/g",
        "--may=",
        "--listen 7946",
    ],
)
def test_mistake_creates_nothing(words: str, capsys: Captured) -> None:
    assert main([*START, *words.split()]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1
    assert list(Path().iterdir()) == []


@pytest.mark.usefixtures("no_peer")
@pytest.mark.parametrize("state", ["valid", "revoked", "authority moved"])
@pytest.mark.trio
async def test_token_is_extended_while_it_is_valid_and_the_authority_is_here(
    state: str, tmp_path: Path, set_date_ahead: Callable[[float], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(START) == 0
    data = tmp_path / "a"
    ours = Credentials.load(data / "credentials").certificate
    grants = []
    for name in ("join.token", "join.trainer.token", "other.token"):
        token = make_token(data / "authority", validity=30 * DAY, seeds=("127.0.0.1:1",))
        (data / name).write_text(token.text())
        grants.append(token.grant)
    monkeypatch.setattr(token_keeper, "_CHECK_INTERVAL", 0.01)
    async with open_peer(load_config(None, data=data)) as peer:
        assert token_of_a().seeds == ("127.0.0.1:1", str(peer.address))
        if state == "revoked":
            peer.retire(retire(data / "authority", grants[0].token)[0])
        elif state == "authority moved":
            (data / "authority").rename("laptop")
        set_date_ahead(2 * DAY)
        if state == "authority moved":
            token_keeper.TokenKeeper(peer, ours).check()
        else:
            await until_async(lambda: peer.orders().extensions)
        extended = [peer.orders().end_of(grant) > time.time() + 29 * DAY for grant in grants]
        assert extended == [state == "valid", state != "authority moved", False]


@pytest.mark.usefixtures("no_peer")
@pytest.mark.trio
async def test_advertised_address_does_not_replace_the_seeds_of_the_users_token(tmp_path: Path) -> None:
    assert main(START) == 0
    file = tmp_path / "a/join.spot.token"
    file.write_text(make_token(tmp_path / "a/authority", validity=DAY, seeds=("localhost:1",)).text())
    addresses = {"RINGGOSSIP_LISTEN": "127.0.0.1:0", "RINGGOSSIP_ADVERTISE": "127.0.0.1:2"}
    async with open_peer(load_config(None, addresses, data=file.parent)):
        assert read_token(file.read_text().strip()).seeds == ("localhost:1", "127.0.0.1:2")


@pytest.mark.slow
def test_join_and_wait_say_that_no_member_answers(capsys: Captured) -> None:
    with running(*START):
        assert main(["wait", "models", "net.bin", "--timeout", "0.1", "--data", "a"]) != 0
        assert "no node has published it" in capsys.readouterr().err
    never = {"ringgossip.cli.peer_runner._ALONE_WARNING_DELAY": 1e6}
    with running("join", "@a/join.token", "--data", "b", "--deliver", "models=m", constants=never):
        until(lambda: "no member answers" in Path("join.out").read_text())
        for more in ([], ["--delivered"], ["--version", "1"]):
            assert main(["wait", "models", "net.bin", "--timeout", "0.1", "--data", "b", *more]) != 0
            assert "reaches no other member" in capsys.readouterr().err


@pytest.mark.slow
def test_machine_joins_through_another_member_while_the_first_is_down(
    capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait = ["wait", "models", "--all", "--delivered", "--data"]
    replacement = ["join", "@a/join.token", "--data", "c", "--deliver", "models=of-c"]
    with ExitStack() as later:
        with running(*START):
            said = later.enter_context(
                running("join", "@a/join.token", "--data", "b", "--deliver", "models=m")
            )
            Path("net.bin").write_text("weights")
            assert main(["publish", "models", "net.bin", "--copies", "1", "--data", "a"]) == 0
        with running(*replacement):
            assert main([*wait, "c", "--timeout", "1"]) != 0
            assert "RINGGOSSIP_SEEDS=" in capsys.readouterr().err
        monkeypatch.setenv("RINGGOSSIP_SEEDS", re.search(r"ready: \S+ at ([\d.:]+)", said)[1])
        with running(*replacement):
            assert main([*wait, "c", "--timeout", str(TIMEOUT)]) == 0
    assert Path("of-c/net.bin").read_text() == "weights"
