"""The timers of periodic checks."""

import trio
import trio.testing

from ringgossip._base.polling import Poll


def test_poll_backs_off_on_shared_ticks_until_it_finds_work() -> None:
    async def wakeups() -> list[float]:
        await trio.sleep(1)
        poll = Poll(5.0)
        times = []
        for has_work in (True, False, False, False, True, True):
            await poll.wait(has_work=has_work)
            times.append(trio.current_time())
        return times

    assert trio.run(wakeups, clock=trio.testing.MockClock(autojump_threshold=0)) == [5, 10, 20, 40, 45, 50]
