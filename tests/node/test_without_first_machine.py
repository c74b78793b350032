"""Real peers go on without the authority's key, and an ended token alone admits no machine."""

import shutil
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path

import pytest

from ringgossip._base.locations import token_copy
from ringgossip._base.text import utc_text
from ringgossip.config import load_config
from ringgossip.errors import CredentialsError
from ringgossip.identity.authority import DAY, create_cluster, enroll, retire
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.renewals import MAX_RENEWALS_BYTES, MAX_RENEWED_TOKENS, Renewals
from ringgossip.identity.tokens import Token, join, make_token
from ringgossip.net.sockets import connect
from ringgossip.net.tls import Handshaker, Refused
from ringgossip.node import token_start
from ringgossip.node.joining import Joining
from ringgossip.node.peer import Peer
from ringgossip.node.token_keeper import TokenKeeper
from ringgossip.service.host import open_peer
from tests.helpers.waiting import until_async

pytestmark = [pytest.mark.trio, pytest.mark.slow]


class Cluster:
    """The first machine `a`, and any machines that join. Each is named by its data folder."""

    def __init__(self, folder: Path, set_date_ahead: Callable[[float], None]) -> None:
        self.folder, self.authority = folder, folder / "a/authority"
        self._set_date_ahead, self._day = set_date_ahead, 0.0
        create_cluster(self.authority, "ours")
        enroll(self.authority, "a", folder / "a/credentials")

    def token(self, *, days: float | None = None, is_kept: bool = True) -> Token:
        token = make_token(self.authority, validity=days and days * DAY, seeds=("127.0.0.1:9",))
        if is_kept:
            token_copy(self.folder / "a", token.grant.token).write_text(token.text())
        return token

    def open(
        self, name: str, token: Token | None = None, seed: Peer | None = None
    ) -> AbstractAsyncContextManager:
        if token is not None:
            Joining(token.text(), data=str(self.folder / name)).load(load_config)
        config = load_config(None, {"RINGGOSSIP_LISTEN": "127.0.0.1:0"}, data=self.folder / name)
        return open_peer(replace(config, seeds=() if seed is None else (seed.address,)))

    def skip_to(self, day: float) -> None:
        self._set_date_ahead((day - self._day) * DAY)
        self._day = day

    async def form(self, token: Token) -> None:
        """Let `t` and `b` join, and stop all three machines."""
        async with self.open("a") as a, self.open("t", token, a) as t, self.open("b", token, a) as b:
            await meet(a, t, b)

    async def meet_on(self, day: float) -> None:
        self.skip_to(day)
        async with self.open("t") as t, self.open("b", seed=t) as b:
            await meet(t, b)


@pytest.fixture
def cluster(tmp_path, set_date_ahead, monkeypatch) -> Cluster:
    monkeypatch.setattr(token_start, "_MIN_WAIT", 0.5)
    monkeypatch.setattr(token_start, "_MAX_WAIT", 0.5)
    return Cluster(tmp_path, set_date_ahead)


async def meet(*peers: Peer) -> None:
    def has_met_all(peer: Peer) -> bool:
        alive = {member.name for member in peer.members() if member.state == "alive"}
        return alive >= {other.name for other in peers} and peer.renewals() is not None

    await until_async(lambda: all(map(has_met_all, peers)))


async def is_refused(peer: Peer, credentials: Path) -> bool:
    """Return whether `peer` refuses a client that checks no dates itself."""
    forever = Handshaker(
        Credentials.load(credentials, extendable=True),
        in_force=lambda theirs: replace(theirs, not_after=2**40),
    )
    result = await forever.run_handshake(await connect(peer.address), peer.address, server=False)
    if not isinstance(result, Refused):
        result.stream.close()
    return isinstance(result, Refused) and "expired" in result.reason


# Release 0.13.0 made its default token like one with `--expires 30d`, and only stored it in the data folder.
@pytest.mark.parametrize("days", [None, 30], ids=["default token", "default token of 0.13.0"])
async def test_games_arrive_months_after_the_first_machine_was_lost(cluster: Cluster, days) -> None:
    token = cluster.token(days=days)
    await cluster.form(token)
    shutil.rmtree(cluster.folder / "a")
    for day in (31, 55):
        await cluster.meet_on(day)
    cluster.skip_to(80)
    async with cluster.open("t", token) as t, cluster.open("b", token, t) as b:
        (games := cluster.folder / "later.jsonl").write_text('{"winner": 2}\n')
        assert (await b.publish("games", games, copies=1, timeout=60)).copies == 1
        assert "authority_absent" in [problem["code"] for problem in t.health_check().problems]
        assert t.health_check().status == b.health_check().status == "healthy"


async def test_backdated_certificate_of_an_ended_token_is_refused(cluster: Cluster) -> None:
    token, first_day = cluster.token(), time.time()
    await cluster.form(token)
    cluster.skip_to(31)
    join(token, cluster.folder / "thief/credentials", wall=first_day)
    async with cluster.open("t") as t:
        assert await is_refused(t, cluster.folder / "thief/credentials")
        assert not await is_refused(t, cluster.folder / "b/credentials")
        with pytest.raises(CredentialsError, match="expired on"):
            async with cluster.open("thief", token, t):
                pass


async def test_long_absent_machine_is_refused_until_the_key_returns(cluster: Cluster) -> None:
    token = cluster.token()
    await cluster.form(token)
    async with cluster.open("t") as t, cluster.open("c", token, t) as c:
        await meet(t, c)
    await cluster.meet_on(20)
    cluster.skip_to(40)
    async with cluster.open("t") as t:
        assert await is_refused(t, cluster.folder / "c/credentials")
        async with cluster.open("a", seed=t) as a, cluster.open("c", seed=a) as c:
            await meet(a, t, c)


async def test_status_of_a_long_absent_machine_says_that_it_is_refused(cluster: Cluster) -> None:
    token = cluster.token()
    await cluster.form(token)
    await cluster.meet_on(20)
    cluster.skip_to(60)
    async with cluster.open("b") as b:
        texts = {problem["code"]: problem["text"] for problem in b.health_check().problems}
        assert b.health_check().status == "degraded"
    assert texts["token_ends"].startswith(f"{token.grant.token} ended at {utc_text(token.grant.not_after)}")
    assert "kept running refuse it since" in texts["token_ends"]
    assert "Members go on" not in texts["authority_absent"]


@pytest.mark.parametrize("end", ["chosen lifetime", "no longer extended", "revoked"])
async def test_membership_that_was_ended_does_not_outlive_the_first_machine(
    cluster: Cluster, end: str
) -> None:
    ending = cluster.token(days=30, is_kept=False) if end == "chosen lifetime" else cluster.token()
    async with (
        cluster.open("a") as a,
        cluster.open("t", cluster.token(), a) as t,
        cluster.open("b", ending, a) as b,
    ):
        await meet(a, t, b)
        if end == "no longer extended":
            token_copy(a.data, ending.grant.token).unlink()
        elif end == "revoked":
            a.retire(retire(cluster.authority, ending.grant.token)[0])
        TokenKeeper(a, Credentials.load(a.config.credentials).certificate).check()
        await until_async(lambda: t.renewals() == a.renewals())
    cluster.skip_to(31)
    async with cluster.open("t") as t:
        assert await is_refused(t, cluster.folder / "b/credentials")


async def test_token_that_is_deleted_just_before_a_stop_is_given_up(cluster: Cluster) -> None:
    token = cluster.token()
    async with cluster.open("a") as a, cluster.open("t", token, a) as t:
        await meet(a, t)
        assert token.grant.token in t.renewals().ends
        token_copy(a.data, token.grant.token).unlink()
        await a.close()
        assert token.grant.token not in a.renewals().ends
        await until_async(lambda: t.renewals() == a.renewals())


@pytest.mark.parametrize("other", ["older and valid", "newer and ended"])
async def test_member_keeps_its_credentials_when_started_with_another_token(
    cluster: Cluster, other: str
) -> None:
    older = cluster.token(days=90, is_kept=False)
    cluster.skip_to(1)
    token = cluster.token()
    cluster.skip_to(2)
    newer = cluster.token(days=1, is_kept=False)
    await cluster.form(token)
    await cluster.meet_on(20)
    cluster.skip_to(40)
    (file := cluster.folder / "other.token").write_text(
        (older if other == "older and valid" else newer).text()
    )
    config = Joining(f"@{file}", data=str(cluster.folder / "b")).load(load_config)
    assert Credentials.load(config.credentials, extendable=True).certificate.grant == token.grant


async def test_longest_renewal_list_fits_into_an_order() -> None:
    ends = {f"token-{number:08}": 2**32 - 1 for number in range(MAX_RENEWED_TOKENS)}
    renewals = Renewals.sign("ours", 2**32 - 1, "n" * 64, ends, lambda data: bytes(64))
    assert len(renewals.packed) <= MAX_RENEWALS_BYTES
