"""`ringgossip doctor` finds problems, says how to fix them, and raises no false alarms."""

import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from ringgossip.cli import main
from ringgossip.cli.doctor import (
    check_clock,
    check_data,
    check_datagrams,
    check_mapping,
    check_reachability,
    file_system_of,
)
from ringgossip.config import PeerConfig
from ringgossip.identity import Address
from tests.helpers.facts import Saying
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.socks import SocksProxy
from tests.helpers.waiting import until

Captured = pytest.CaptureFixture[str]
Doctor = Callable[..., tuple[int, dict[str, Any]]]


@pytest.fixture(autouse=True)
def any_machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Isolate the tests from the developer's environment variables and file system type."""
    for name in os.environ:
        if name.startswith(("RINGGOSSIP_", "RINGRIFT_", "VAST_", "RUNPOD_", "PUBLIC_IPADDR")):
            monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("ringgossip.cli.doctor.file_system_of", lambda folder: "ext4")


@pytest.fixture
def doctor(capsys: Captured) -> Doctor:
    """Run the command, and return its exit code and what it found."""

    def run(*arguments: object) -> tuple[int, dict[str, Any]]:
        code = main(["doctor", *map(str, arguments), "--json"])
        assert isinstance(code, int)
        return code, json.loads(capsys.readouterr().out)

    return run


def lines(told: dict[str, Any], name: str) -> list[dict[str, Any]]:
    """Return the results of the check `name`."""
    return [check for check in told["checks"] if check["name"] == name]


def said(told: dict[str, Any], name: str) -> tuple[bool | None, str, str | None]:
    """Return (ok, text, advice) of the only result of the check `name`."""
    [check] = lines(told, name)
    return check["ok"], check["text"], check["do"]


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[PeerProcess, PeerProcess]]:
    make_cluster(tmp_path, "alice", "bob")
    alice = PeerProcess(write_config(tmp_path, "alice")).ready()
    bob = PeerProcess(write_config(tmp_path, "bob", seeds=[alice.address])).ready()
    until(lambda: all(peer.client.status()["links"] for peer in (alice, bob)))
    yield alice, bob
    alice.kill()
    bob.kill()


@pytest.mark.slow
def test_healthy_peers_pass_every_check(pair: tuple[PeerProcess, PeerProcess], doctor: Doctor) -> None:
    for peer in pair:
        code, told = doctor("--config", peer.config)
        assert [check for check in told["checks"] if check["ok"] is False] == []
        assert (code, told["healthy"], told["running"]) == (0, True, True)
    assert said(told, "members")[:2] == (True, "alive: alice")
    assert said(told, "port")[:2] == (True, f"alice reached {pair[1].address}")
    assert "1232 bytes" in said(told, "UDP")[1]
    assert said(told, "clock")[:2] == (True, Saying("agrees"))
    assert said(told, "credentials")[1].startswith("bob of ringrift, valid until ")


@pytest.mark.slow
def test_running_peer_is_checked_without_a_config_file(
    pair: tuple[PeerProcess, PeerProcess], doctor: Doctor
) -> None:
    code, told = doctor("--data", pair[0].data)
    assert code == 0
    assert said(told, "configuration")[0] is None
    assert said(told, "peer")[1].startswith("alice is healthy")


@pytest.mark.slow
def test_seeds_are_probed_when_no_peer_runs(
    pair: tuple[PeerProcess, PeerProcess], doctor: Doctor, tmp_path: Path
) -> None:
    alice, bob = pair
    written = bob.config.read_text()
    bob.kill()
    code, told = doctor("--config", bob.config)
    assert (code, told["running"]) == (1, False)
    assert said(told, "seeds")[:2] == (True, f"alice at {alice.address} answered")
    with SocksProxy({"127.77.0.1": "127.0.0.1"}) as proxy:
        seed, where = f"127.77.0.1:{alice.address.rpartition(':')[2]}", f"socks5://127.0.0.1:{proxy.port}"
        _, through = doctor("--config", write_config(tmp_path, "bob", seeds=[seed], proxy=where))
        assert said(through, "seeds")[:2] == (True, f"alice at {seed} answered")
    bob.config.write_text(written)
    ok, text, do = said(told, "peer")
    assert not ok and "no peer runs" in text and do is not None and "start it" in do

    alice.kill()
    code, told = doctor("--config", bob.config)
    ok, text, do = said(told, "seeds")
    assert not ok and text == f"{alice.address}: connection refused"
    assert do is not None and "start a peer there" in do


@pytest.mark.slow
def test_port_in_use_is_reported(
    pair: tuple[PeerProcess, PeerProcess], doctor: Doctor, tmp_path: Path
) -> None:
    taken = write_config(tmp_path, "bob", data=str(tmp_path / "elsewhere"), listen=pair[0].address)
    _, told = doctor("--config", taken)
    ok, text, do = said(told, "port")
    assert not ok and "Address already in use" in text and do is not None and "`listen:`" in do
    taken = write_config(tmp_path, "bob", data=str(tmp_path / "elsewhere"), chunks=pair[0].address)
    _, told = doctor("--config", taken)
    ok, text, do = said(told, "port")
    assert not ok and text.startswith("chunks: cannot listen on") and do is not None and "`chunks:`" in do


def test_each_config_error_gets_a_line(doctor: Doctor, tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text(f"cluster: ringrift\nnode: alice\ndata: {tmp_path}\nrole: boss\nsseds: []\n")
    code, told = doctor("--config", path)
    assert code == 1
    assert [check["text"].partition(":")[0] for check in lines(told, "configuration")] == [str(path)] * 2


def test_a_hosts_file_without_credentials_is_a_finding_and_no_crash(doctor: Doctor, tmp_path: Path) -> None:
    path = tmp_path / "distributed_hosts.yaml"
    path.write_text("hosts: {alice: {role: gpu_training}}\n")
    beside = ["--node", "alice", "--data", tmp_path / "data", "--credentials", tmp_path / "none"]
    code, told = doctor("--config", path, *beside)
    ok, text, do = said(told, "credentials")
    assert (code, ok, text) == (1, False, f"no credentials in {tmp_path / 'none'}")
    assert do is not None and "ringgossip enroll" in do


def test_readable_secret_is_reported_with_a_chmod_command(doctor: Doctor, tmp_path: Path) -> None:
    make_cluster(tmp_path, "alice")
    config = write_config(tmp_path, "alice")
    key = tmp_path / "alice" / "node.key"
    key.chmod(0o640)
    ok, _, do = said(doctor("--config", config)[1], "credentials")
    assert (ok, do) == (False, f"chmod 600 {key}")
    key.chmod(0o600)
    assert said(doctor("--config", config)[1], "credentials")[0]


def test_legacy_variables_are_recognised_and_typos_reported(
    doctor: Doctor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_cluster(tmp_path, "alice")
    monkeypatch.setenv("RINGRIFT_DATA_SYNC_INTERVAL", "120")
    monkeypatch.setenv("RINGRIFT_SYNC_TIMEOT", "300")
    slip, known = lines(doctor("--config", write_config(tmp_path, "alice"))[1], "variables")
    assert not slip["ok"] and "did you mean RINGRIFT_SYNC_TIMEOUT?" in slip["text"]
    assert known["ok"] and known["text"] == "RINGRIFT_DATA_SYNC_INTERVAL sets interval_seconds"


def test_text_output_has_advice_below_each_failed_check(tmp_path: Path, capsys: Captured) -> None:
    make_cluster(tmp_path, "alice")
    assert main(["doctor", "--config", str(write_config(tmp_path, "alice"))]) == 1
    told = capsys.readouterr().out.splitlines()
    at = next(index for index, line in enumerate(told) if line.startswith("DO  peer"))
    assert told[at + 1].strip().startswith("do: start it")
    assert told[-1] == "Problems to fix: 1."


# --- reachability, as reported by other members ---------------------------------------------------


def row(
    name: str, reason: str | None = "", datagram: int | None = 1232, clock: float | None = 0.0
) -> dict[str, Any]:
    return {"member": name, "addresses": {"10.0.0.1:7946": reason}, "datagram": datagram, "clock": clock}


def test_unreachable_port_fails_only_if_advertised() -> None:
    closed = [row("alice", "nobody answers"), row("bob", None)]
    [found] = check_reachability(closed, advertised=True)
    assert not found.ok and "10.0.0.1:7946 (alice: nobody answers)" in found.text
    assert "`advertise:`" in found.do
    assert check_reachability(closed, advertised=False)[0].ok
    assert check_reachability([*closed, row("carol")], advertised=True)[0].ok
    assert check_reachability([], advertised=True)[0].ok is None


def test_small_path_mtu_is_reported() -> None:
    [found] = check_datagrams([row("alice"), row("bob", datagram=76)])
    assert not found.ok and "bob (76 bytes)" in found.text and "MTU" in found.do
    [found] = check_datagrams([row("alice", datagram=0)])
    assert found.ok and "TCP is used instead" in found.text
    assert "by a token" in check_datagrams([row("alice", datagram=None)])[0].text
    assert check_datagrams([])[0].ok is None


def test_a_clock_is_wrong_if_most_others_show_another_time() -> None:
    [found] = check_clock([row("alice", clock=180.0), row("bob", clock=181.0), row("carol", clock=-5.0)])
    assert not found.ok and found.text == Saying("3 min 00 s behind")
    assert check_clock([row("alice", clock=1.0), row("bob", clock=500.0), row("carol", clock=-5.0)])[0].ok


# --- other file systems and providers -------------------------------------------------------------


def config_with(tmp_path: Path, **more: Any) -> PeerConfig:
    return PeerConfig(cluster="c", node="vast-1", data=tmp_path, credentials=tmp_path, **more)


@pytest.mark.parametrize(
    ("kind", "more", "do"),
    [
        ("ext4", {}, ""),
        ("tmpfs", {}, "choose a folder on a disk"),
        ("overlay", {}, "mount a volume"),
        ("overlay", {"ephemeral": True}, ""),
        ("nfs4", {}, "set `storage_group:`"),
        ("nfs4", {"storage_group": "nfs"}, ""),
        ("fuse.sshfs", {}, "set `storage_group:`"),
    ],
)
def test_volatile_or_shared_file_system_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, more: dict[str, Any], do: str
) -> None:
    monkeypatch.setattr("ringgossip.cli.doctor.file_system_of", lambda folder: kind)
    [found] = check_data(config_with(tmp_path, **more))
    assert found.ok is (do == "")
    assert found.do.startswith(do)


def test_last_mount_on_a_path_determines_the_file_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounted = tmp_path / "my disk"
    mounted.mkdir()
    table = tmp_path / "mountinfo"
    mount_point = str(mounted).replace(" ", "\\040")
    table.write_text(
        "1 0 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n"
        f"2 1 0:5 / {mount_point} rw - xfs /dev/sdb rw\n"
        f"3 1 0:6 / {mount_point} rw,noatime master:1 - nfs4 host:/data rw\n"
    )
    monkeypatch.setattr("ringgossip.cli.data_disk.mount_of", lambda folder: mounted)
    assert file_system_of(mounted / "below", table) == "nfs4"
    assert file_system_of(mounted, tmp_path / "none") == ""


VAST = {"PUBLIC_IPADDR": "203.0.113.7", "VAST_TCP_PORT_7946": "40123", "VAST_TCP_PORT_22": "40100"}
RUNPOD = {"RUNPOD_PUBLIC_IP": "203.0.113.9", "RUNPOD_TCP_PORT_7946": "17000"}


def test_a_mapped_port_must_be_advertised(tmp_path: Path) -> None:
    [found] = check_mapping(config_with(tmp_path), VAST)
    assert not found.ok and found.do.startswith('set `advertise: ["203.0.113.7:40123"]`')
    told = config_with(tmp_path, advertise=(Address("203.0.113.7", 40123),))
    [found] = check_mapping(told, VAST)
    assert found.ok and "UDP is not" in found.text
    [found] = check_mapping(told, VAST | {"VAST_UDP_PORT_7946": "40123"})
    assert found.ok and "UDP too" in found.text
    [found] = check_mapping(config_with(tmp_path), RUNPOD)
    assert not found.ok and "203.0.113.9:17000" in found.do


def test_a_port_that_is_not_mapped_is_no_fault(tmp_path: Path) -> None:
    [found] = check_mapping(config_with(tmp_path, listen=Address("0.0.0.0", 7950)), VAST)
    assert found.ok and "-p 7950:7950/udp" in found.text
    assert check_mapping(config_with(tmp_path), {}) == []
