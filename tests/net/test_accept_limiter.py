"""Rate limits on incoming handshakes, on a virtual clock."""

import pytest
import trio
import trio.testing

from ringgossip.net.links import LONG_ENOUGH, MAX_HANDSHAKES, SUSPECT_HANDSHAKES, AcceptLimiter

EVIL, MEMBERS = "198.51.100.1", "203.0.113.7"


@pytest.fixture
def limiter() -> AcceptLimiter:
    return AcceptLimiter()


def dial_back_in_silence(limiter: AcceptLimiter, host: str, now: float) -> int:
    """Try to start the maximum number of handshakes from `host`; return how many were admitted."""
    return sum(limiter.enter(host, now) for _ in range(MAX_HANDSHAKES))


def test_fifty_members_behind_one_address_join_at_once(limiter: AcceptLimiter) -> None:
    for number in range(50):
        assert limiter.enter(MEMBERS, now=number * 0.01)
        limiter.leave(MEMBERS, True, now=number * 0.01 + 0.005)


def test_silent_source_gets_few_slots_for_a_minute(limiter: AcceptLimiter) -> None:
    for _ in range(dial_back_in_silence(limiter, EVIL, now=0.0)):
        limiter.leave(EVIL, False, now=10.0)
    # By then its failures have expired, but the penalty for a silent handshake has not.
    assert dial_back_in_silence(limiter, EVIL, now=30.0) == SUSPECT_HANDSHAKES
    assert all(limiter.enter(MEMBERS, now=30.0) for _ in range(MAX_HANDSHAKES - SUSPECT_HANDSHAKES))


def test_penalty_for_a_silent_source_expires(limiter: AcceptLimiter) -> None:
    assert limiter.enter(EVIL, now=0.0)
    limiter.leave(EVIL, False, now=10.0)
    assert dial_back_in_silence(limiter, EVIL, now=71.0) > SUSPECT_HANDSHAKES


def test_penalty_for_quick_failures_expires_quickly(limiter: AcceptLimiter) -> None:
    for _ in range(10):
        limiter.enter(MEMBERS, now=0.0)
        limiter.leave(MEMBERS, False, now=0.01)
    assert dial_back_in_silence(limiter, MEMBERS, now=3.0) > SUSPECT_HANDSHAKES


def test_many_addresses_of_one_ipv6_network_are_one_source(limiter: AcceptLimiter) -> None:
    assert limiter.enter("2001:db8::1", now=0.0)
    limiter.leave("2001:db8::1", False, now=10.0)
    let_in = sum(limiter.enter(f"2001:db8::{number:x}", now=30.0) for number in range(2, 22))
    assert let_in == SUSPECT_HANDSHAKES
    assert limiter.enter("2001:db8:0:1::1", now=30.0)


@pytest.mark.trio
async def test_slowest_handshake_is_cancelled_when_others_wait(
    limiter: AcceptLimiter, autojump_clock: trio.testing.MockClock
) -> None:
    cut_off: list[int] = []

    async def silent(number: int, host: str) -> None:
        assert limiter.enter(host, trio.current_time())
        with limiter.slot() as scope:
            await trio.sleep(5)
        if scope.cancelled_caught:
            cut_off.append(number)
        limiter.leave(host, False, trio.current_time())

    async with trio.open_nursery() as nursery:
        for number in range(MAX_HANDSHAKES):
            nursery.start_soon(silent, number, f"198.51.100.{number}")
            await trio.sleep(0.01)
        before = trio.current_time()
        await limiter.wait_for_room()
        assert trio.current_time() - before <= LONG_ENOUGH
        assert cut_off == [0]
        # No handshake is cancelled while no other connection waits.
        await trio.sleep(2)
        assert cut_off == [0]
        nursery.cancel_scope.cancel()
