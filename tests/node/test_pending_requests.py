"""The table of requests that the core has yet to answer."""

import pytest

from ringgossip.errors import PeerGone, TimedOut
from ringgossip.runtime.pending import PendingRequests


@pytest.mark.trio
async def test_each_reply_gets_the_first_answer_to_its_own_ticket() -> None:
    pending = PendingRequests()
    with pending.expect() as first, pending.expect() as second:
        pending.answer(second.ticket, TimedOut("too late"))
        pending.answer(first.ticket, "yes")
        pending.answer(first.ticket, "no")
        assert await first.wait() == "yes"
        with pytest.raises(TimedOut):
            await second.wait()


def test_late_answer_reaches_a_callback_but_no_abandoned_reply() -> None:
    pending, seen = PendingRequests(), []
    with pending.expect() as abandoned:
        ticket = pending.add(seen.append)
    pending.answer(abandoned.ticket, "dropped")
    pending.answer(ticket, "kept")
    assert (abandoned.result, seen) == (None, ["kept"])


@pytest.mark.trio
async def test_closing_fails_waiting_and_later_requests() -> None:
    pending = PendingRequests()
    with pending.expect() as reply, pytest.raises(PeerGone):
        pending.close()
        await reply.wait()
    with pytest.raises(PeerGone), pending.expect():
        pass
