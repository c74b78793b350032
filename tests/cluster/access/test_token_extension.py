"""`ringgossip extend` and `revoke`, as a user runs them, beside peers of the released versions."""

import json
import subprocess
from pathlib import Path

from ringgossip.identity.authority import enroll
from ringgossip.identity.tokens import join, make_token
from tests.helpers.cluster import Cluster
from tests.helpers.forked import run_command
from tests.helpers.waiting import until


def run(*words: object, given: str = "") -> subprocess.CompletedProcess[str]:
    return run_command(*words, given=given, check=False)


def test_order_from_a_file_reaches_all_members(cluster: Cluster, tmp_path: Path) -> None:
    one, two = cluster.node("one").start(), cluster.node("two").start()
    cluster.meet(one, two)
    token = make_token(cluster.authority, seeds=(one.address,))
    signed = run(
        "extend", cluster.authority, "-", "--expires", "30d", "-o", tmp_path / "order", given=token.text()
    )
    assert f"ringgossip extend {tmp_path / 'order'} --data DIR" in signed.stdout
    said = json.loads(run("extend", tmp_path / "order", "--data", one.data, "--json").stdout)
    assert (said["token"], said["handed"]) == (token.grant.token, True)
    assert said["too_old"] == []
    two.event("TokenExtended", token=token.grant.token)

    for words, cause in (
        (("token-unknown1", "--expires", "30d"), "made no token named"),
        ((token.grant.token, "--expires", "91d"), "at most 90 days"),
        ((token.grant.token,), "--expires 30d"),
    ):
        refused = run("extend", cluster.authority, *words, "--data", one.data)
        assert refused.returncode and cause in refused.stderr


def test_revoke_takes_any_joined_name_and_says_when_no_member_has_it(
    cluster: Cluster, tmp_path: Path
) -> None:
    one = cluster.node("one").start()
    enroll(cluster.authority, "ringrift-gpu-1")
    enroll(cluster.authority, "the-coordinator")
    token = make_token(cluster.authority, "ringrift-gpu-*", seeds=(one.address,))
    name = join(token, tmp_path / "joined").name
    spot = cluster.node("spot", node=name, credentials=str(tmp_path / "joined")).start()
    until(lambda: one.sees([name]), "the token node to join")
    typo = run("revoke", cluster.authority, name[:-1] + "ab"[name[-1] == "a"], "--data", one.data)
    assert f"did you mean {name}?" in typo.stderr and "is shut out" not in typo.stdout
    assert "did you mean" in run("revoke", cluster.authority, "the-coordinatorrr", "-o", "-").stderr
    revoked = run("revoke", cluster.authority, name, "--data", one.data)
    assert f"{name} is shut out" in revoked.stdout and "revoke the token" in revoked.stderr
    until(lambda: spot.events("CertificateExpires", not_after=0), "the node to hear of it")
