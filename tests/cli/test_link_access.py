"""`doctor` finds the delivered folders whose symlinks others cannot follow."""

import os
import tempfile
from pathlib import Path

import pytest

from ringgossip.cli import link_access
from ringgossip.cli.doctor import check_links
from ringgossip.config import DeliverRule, PeerConfig


@pytest.fixture
def top():
    with tempfile.TemporaryDirectory() as folder:  # Other accounts cannot enter pytest's own.
        (top := Path(folder).resolve()).chmod(0o755)
        for name in "games", "data", "data/replicas":
            (top / name).mkdir()
            (top / name).chmod(0o755)
        (replica := top / "data/replicas/selfplay.db").touch()
        replica.chmod(0o644)
        (top / "games/selfplay.db").symlink_to(replica)
        yield top


def warnings(top, **rule):
    deliver = (DeliverRule(kind="games", folder=top / "games", **rule),)
    findings = check_links(
        PeerConfig(cluster="t", node="a", data=top / "data", credentials=top, deliver=deliver)
    )
    assert all(finding.ok and "link: false" in finding.do for finding in findings)
    return " ".join(finding.text for finding in findings)


@pytest.mark.parametrize(("closed", "mode"), [("data", 0o700), ("data/replicas/selfplay.db", 0o600)])
def test_warning_names_what_is_closed(top, closed, mode):
    assert not warnings(top)
    (top / closed).chmod(mode)
    assert f"{top / closed} is closed" in warnings(top)
    assert not warnings(top, link=False)


def test_private_folder_gets_no_warning(top):
    for name in "games", "data":
        (top / name).chmod(0o700)
    assert not warnings(top)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_teams_folder_gets_a_warning_until_the_team_may_read_the_replicas(top):
    os.chown(top / "games", -1, 5000)
    (top / "games").chmod(0o2770)
    (top / "data").chmod(0o750)
    assert "members of its group" in warnings(top)
    os.chown(top / "data", -1, 5000)
    assert not warnings(top)


@pytest.mark.parametrize(("on_volume", "warns"), [({"games"}, True), ({"games", "data"}, False)])
def test_folder_on_a_volume_needs_its_replicas_there(top, monkeypatch, on_volume, warns):
    monkeypatch.setattr(link_access, "is_on_volume", lambda folder: folder.name in on_volume)
    assert ("other hosts" in warnings(top)) == warns
