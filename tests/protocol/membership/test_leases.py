"""Who stays a member without the authority's key: the rule alone, and in a simulated cluster."""

from dataclasses import replace

import pytest

from ringgossip.identity.certificate import NodeCertificate, expired
from ringgossip.protocol.core import PersistFlag
from ringgossip.protocol.membership import leases
from ringgossip.protocol.membership.leases import Leases
from ringgossip.protocol.membership.member_states import LENIENT
from ringgossip.protocol.token_extensions import TokenExtensions
from ringgossip.simulation.kernel import EPOCH
from ringgossip.simulation.signer import Authority
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from ringgossip.wire.messages import Extensions
from tests.helpers.cores import core, give_input, holders, publish_with

DAY = 86_400
TOKEN = "token-simulated"
AUTHORITY = Authority("ours")


def at(day: float) -> int:
    return EPOCH + int(day * DAY)


def token_node(name: str, generation: int = 1, **grant: object) -> NodeCertificate:
    """Return the certificate of a node whose token ends on day 30."""
    certificate = AUTHORITY.enroll(name, generation, not_after=at(30), joined=True).certificate
    return replace(certificate, grant=replace(certificate.grant, **grant))


ME, OLD, OTHER, NEW = map(token_node, ("me", "old", "other", "new"))


class Observer:
    """One peer's leases, with its stored flags. Its monotonic clock stands still."""

    def __init__(self, *known: NodeCertificate, listed: bool = True) -> None:
        self.known = {node.peer_id: node for node in (ME, OLD, OTHER, NEW, *known)}
        self.rows: dict = {}
        self.restart()
        if listed:
            self.hear_list(0, {TOKEN: at(30)})

    def restart(self) -> None:
        flags = [(key, flag, number) for (key, flag), number in self.rows.items() if number]
        self.extensions = TokenExtensions(signer=AUTHORITY.enroll("me"), flags=flags)
        self.leases = Leases(
            me=ME.peer_id, extensions=self.extensions, certificate_of=self.known.get, flags=flags
        )

    def store(self, effects: list) -> None:
        self.rows |= {(row.key, row.flag): row.sequence for row in effects if isinstance(row, PersistFlag)}

    def hear(self, message: Extensions) -> None:
        self.store(self.extensions.received(message, None, ())[0])

    def hear_list(self, day: float, ends: dict[str, int]) -> None:
        self.hear(Extensions((), AUTHORITY.list_renewals("first", ends, at(day)).packed))

    def run(self, day: float, *alive: NodeCertificate) -> None:
        """Start the peer on that day, and let it see these members."""
        self.restart()
        self.wall = at(day)
        self.store(
            self.leases.clock_read(self.wall, [ME.peer_id, *(node.peer_id for node in alive)], (), 0.0)
        )

    def hear_report(self, report: tuple) -> None:
        self.store(self.leases.report_received(report, 0.0))

    def accepts(self, node: NodeCertificate) -> bool:
        return not expired(self.leases.extended(node), self.wall)


def test_member_that_is_seen_stays_for_months() -> None:
    peer = Observer()
    for day in range(0, 200, 20):
        peer.run(day, OLD)
        assert peer.accepts(OLD) and peer.accepts(ME)


@pytest.mark.parametrize(("day", "is_accepted"), [(49.9, True), (50.1, False)])
def test_absent_member_has_30_days(day: float, is_accepted: bool) -> None:
    peer = Observer()
    peer.run(20, OLD, OTHER)
    peer.run(40, OTHER)
    peer.run(day, OTHER)
    assert peer.accepts(OLD) == is_accepted


@pytest.mark.parametrize("newcomer", [NEW, token_node("old", 2)], ids=["new key", "name of a member"])
def test_certificate_that_was_not_a_member_in_time_gets_no_lease(newcomer: NodeCertificate) -> None:
    peer = Observer(newcomer)
    peer.run(20, OLD)
    peer.run(31, OLD, newcomer)
    assert not peer.accepts(newcomer)


def test_cluster_that_was_off_for_months_gets_one_day_to_meet_again() -> None:
    peer = Observer()
    peer.run(0, OLD, OTHER, NEW)
    peer.run(2, OLD, OTHER)
    peer.run(100)
    assert [peer.accepts(node) for node in (ME, OLD, OTHER, NEW)] == [True, True, True, False]
    assert peer.leases.report(0.0) == ()
    peer.run(100.5, OLD)
    peer.run(101.1)
    assert [peer.accepts(node) for node in (ME, OLD, OTHER)] == [True, True, False]


def test_machine_that_was_switched_off_last_gets_that_day_too() -> None:
    peer = Observer()
    peer.run(5, OLD, OTHER)
    peer.run(10, OLD)
    peer.run(12)
    peer.run(50)
    assert [peer.accepts(node) for node in (ME, OLD, OTHER)] == [True, True, False]


def test_peer_that_has_kept_running_alone_gives_no_such_day() -> None:
    peer = Observer()
    peer.run(10, OLD)
    for hour in range(38 * 24, 40 * 24 + 3):
        peer.run(hour / 24)
    assert not peer.accepts(OLD)


def test_enrolled_peer_that_saw_others_later_gives_no_such_day() -> None:
    enrolled = [AUTHORITY.enroll(name).certificate for name in ("me", "lasting")]
    peer = Observer(*enrolled)
    peer.known[ME.peer_id] = enrolled[0]
    peer.run(10, OLD)
    peer.run(12, enrolled[1])
    peer.run(50)
    assert not peer.accepts(OLD)


def test_restarts_do_not_repeat_that_day() -> None:
    peer = Observer()
    peer.run(0, OLD)
    peer.run(40)
    peer.run(80)
    assert not peer.accepts(OLD)


def test_token_that_a_later_list_omits_stays_ended_when_an_old_list_is_replayed() -> None:
    peer = Observer()
    peer.hear_list(1, {})
    peer.hear_list(0, {TOKEN: at(30)})
    peer.run(20, OLD)
    peer.run(31, OLD)
    peer.hear_report(((OLD.peer_id, 30 * DAY),))
    assert not peer.accepts(OLD)


def test_list_without_the_token_ends_its_leases_at_once() -> None:
    peer = Observer()
    peer.run(20, OLD)
    peer.run(40, OLD)
    peer.hear_list(40, {})
    assert not peer.accepts(OLD)


def test_list_of_another_authority_is_refused() -> None:
    peer = Observer(listed=False)
    forged = Authority("ours", seed=1).list_renewals("first", {TOKEN: at(30)}, at(0))
    effects, fault = peer.extensions.received(Extensions((), forged.packed), None, ())
    assert fault and not effects and not peer.leases.is_renewed(OLD)


@pytest.mark.parametrize(
    ("is_marked", "listed_on", "is_extended_by_hand", "is_renewed"),
    [
        (True, None, False, True),
        (True, -1, False, True),  # The first machine was lost just after `token`.
        (True, 1, False, False),  # It has given the token up.
        (True, -1, True, False),
        (False, None, False, False),  # `--expires 30d`
        (False, -1, False, False),
    ],
)
def test_unlisted_token_counts_only_if_it_is_a_default_one_and_newer_than_the_list(
    is_marked: bool, listed_on: int | None, is_extended_by_hand: bool, is_renewed: bool
) -> None:
    peer = Observer(listed=False)
    if listed_on is not None:
        peer.hear_list(listed_on, {})
    if is_extended_by_hand:
        peer.hear(Extensions((AUTHORITY.extend(at(35)).packed,)))
    node = token_node("old", is_renewed=is_marked, not_before=at(0) - LENIENT)
    assert peer.leases.is_renewed(node) == is_renewed


def test_end_that_the_user_chooses_after_the_last_list_holds() -> None:
    peer = Observer()
    peer.hear(Extensions((AUTHORITY.extend(at(35)).packed,)))
    peer.run(34, OLD)
    peer.run(36, OLD)
    assert not peer.accepts(OLD)


@pytest.mark.parametrize("skew", [-6, 0, 6])
def test_report_gives_the_same_time_left_on_any_clock(skew: int) -> None:
    witness, peer = Observer(), Observer()
    witness.run(20, OLD)
    witness.run(40, OTHER)
    peer.run(40 + skew)
    for _ in range(3):
        peer.hear_report(witness.leases.report(0.0))
        witness.hear_report(peer.leases.report(0.0))
    assert peer.leases.end_of(OLD.peer_id) == at(50 + skew)
    assert witness.leases.end_of(OLD.peer_id) == at(50)


def test_nothing_is_reported_while_the_token_is_extended() -> None:
    peer = Observer()
    peer.run(1, OLD)
    assert peer.leases.report(0.0) == ()


def test_lease_from_a_fast_clock_is_cut_when_the_clock_is_corrected() -> None:
    peer = Observer()
    peer.run(25, OLD)
    peer.run(1)
    assert peer.leases.end_of(OLD.peer_id) == at(31)


def test_false_reports_are_bounded_and_swept(monkeypatch) -> None:
    monkeypatch.setattr(leases, "MAX_LEASES", 5)
    peer = Observer()
    peer.run(0)
    peer.hear_report(tuple((bytes([number]) * 16, 2**40) for number in range(50)))
    assert [end for (_, flag), end in peer.rows.items() if flag == "lease"] == [at(30)] * 5
    peer.run(0.1, OLD)
    assert sum(bool(end) for (_, flag), end in peer.rows.items() if flag == "lease") == 2


@pytest.mark.parametrize(("day", "severities"), [(20, []), (35, ["warning"]), (39.5, ["error"])])
def test_machine_that_runs_alone_is_warned_before_its_lease_ends(day: float, severities: list[str]) -> None:
    peer = Observer()
    peer.run(10, OLD)
    peer.run(day - 0.1)
    peer.run(day)
    problems = peer.leases.problems([ME.peer_id], lambda name: True, 0.0)
    assert [found.severity for found in problems if found.code == "token_ends"] == severities


@pytest.mark.parametrize(("day", "codes"), [(0.5, []), (1.1, ["authority_absent"])])
def test_key_that_never_signed_a_list_is_absent_a_day_after_it_made_the_token(day: float, codes) -> None:
    node = token_node("marked", is_renewed=True, not_before=at(0) - LENIENT)
    peer = Observer(node, listed=False)
    peer.run(day, node)
    problems = peer.leases.problems([ME.peer_id, node.peer_id], lambda name: True, 0.0)
    assert [found.code for found in problems] == codes


# --- a cluster --------------------------------------------------------------------------------

FIRST, TRAINER, PLAYER, LATE = range(4)


def list_renewals(world: World, day: float, ends: dict[str, int]) -> None:
    order = world.authority.list_renewals("first", ends, at(day)).packed
    give_input(world.nodes[FIRST], core(world, FIRST).extension_found, order)


def without_first_machine() -> World:
    """Return a cluster that has just lost its first machine. The node `late` has yet to join."""
    names = ("trainer", "player", "late")
    joined = [PeerSpec(name, joined=True, certificate_life=30.0 * DAY) for name in names]
    world = World([PeerSpec("first"), *joined], seeds=range(3), seed=2)
    world.start(FIRST, TRAINER, PLAYER)
    world.run(10)
    list_renewals(world, 0, {TOKEN: at(30)})
    world.run(5)
    assert not absence(world)
    world.crash(FIRST)
    world.run(60)
    return world


def skip_to(world: World, day: float) -> None:
    for node in world.nodes:
        node.clock.wall_offset = day * DAY
    world.run(90)


def sees(world: World, index: int) -> set[str]:
    query = core(world, index).query
    return {member.name for member in query.members() if member.peer in query.alive()}


def absence(world: World) -> list[str]:
    found = core(world, PLAYER).query.problems(world.nodes[PLAYER].clock())
    return [problem.severity for problem in found if problem.code == "authority_absent"]


def test_status_names_the_absent_key_at_once_and_warns_after_a_day() -> None:
    world = without_first_machine()
    assert absence(world) == ["note"]
    skip_to(world, 1.1)
    assert absence(world) == ["warning"]


def test_members_publish_in_the_third_month_and_refuse_a_new_machine() -> None:
    world = without_first_machine()
    for day in (25, 50, 75):
        skip_to(world, day)
        world.crash(PLAYER, machine=True)
        world.restart(PLAYER)
    world.start(LATE)
    world.run(60)
    assert sees(world, TRAINER) == sees(world, PLAYER) == {"trainer", "player"}
    record = publish_with(world, PLAYER, "games", "late.db")
    world.run(30)
    assert "trainer" in holders(world, "games", "player", "late.db", record.sequence)


def test_returning_member_accepts_one_that_only_its_peers_have_met() -> None:
    world = without_first_machine()
    skip_to(world, 10)
    world.crash(TRAINER)
    world.start(LATE)
    for day in (11, 35):
        skip_to(world, day)
    world.restart(TRAINER)
    world.run(60)
    assert all(sees(world, index) == {"trainer", "player", "late"} for index in (TRAINER, PLAYER, LATE))


@pytest.mark.parametrize("extends", [True, False])
def test_key_that_returns_after_40_days_decides(extends: bool) -> None:
    world = without_first_machine()
    for day in (20, 40):
        skip_to(world, day)
    world.restart(FIRST)
    world.run(1)
    list_renewals(world, 40, {TOKEN: at(70)} if extends else {})
    if extends:
        give_input(
            world.nodes[FIRST], core(world, FIRST).extension_found, world.authority.extend(at(70)).packed
        )
    world.run(120)
    assert sees(world, FIRST) == ({"first", "trainer", "player"} if extends else {"first"})
    assert ("player" in sees(world, TRAINER)) == extends
    assert not absence(world)
