"""Support code for the sockets: worker threads, buffer pools, the accept limiter and name resolution."""

import socket
import sys
import threading
import time

import pytest
import trio
import trio.testing

from ringgossip.errors import OperationFailed
from ringgossip.identity import Address
from ringgossip.net.buffers import SPARE_BYTES, BufferPool
from ringgossip.net.link import MAX_PIECE, MIN_PIECE, Pace
from ringgossip.net.links import FAILURES, MAX_HANDSHAKES, AcceptLimiter
from ringgossip.net.ports import open_ports
from ringgossip.net.sockets import FAILURE_FACTOR, KEPT_FAILURE, MAX_WAITING, Resolver
from ringgossip.net.tcp import tcp_info
from ringgossip.net.thread_pools import PAUSE, Batches, Mailbox, Workers, one_by_one
from tests.helpers.waiting import TIMEOUT, until_async


@pytest.fixture
async def mailbox(nursery) -> Mailbox:
    box = Mailbox()
    nursery.start_soon(box.run, lambda deliver: deliver())
    return box


@pytest.mark.trio
async def test_result_of_a_cancelled_call_is_passed_to_undo(mailbox) -> None:
    workers, go, undone, heard = Workers("test", 1, mailbox), threading.Event(), [], trio.Event()

    def undo(result: str) -> None:
        undone.append(result)
        heard.set()

    with trio.move_on_after(0.05) as scope:
        await workers.call(lambda: go.wait(TIMEOUT) and "made", undo)
    assert scope.cancelled_caught and not undone
    go.set()
    with trio.fail_after(TIMEOUT):
        await heard.wait()
    assert undone == ["made"]
    assert await workers.call(lambda: "wanted", undo) == "wanted" and undone == ["made"]


@pytest.mark.trio
async def test_where_no_thread_may_be_started_a_job_fails_and_the_peer_goes_on(mailbox, monkeypatch) -> None:
    workers, start = Workers("test", 2, mailbox), threading.Thread.start

    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    with pytest.raises(OperationFailed, match="raise the limits"):
        await workers.call(lambda: "done")
    monkeypatch.setattr(threading.Thread, "start", start)
    assert await workers.call(lambda: "done") == "done"
    monkeypatch.setattr(threading.Thread, "start", refuse)
    # With only one thread, the jobs queue.
    both: list[str] = []
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(_note, workers, both)
    assert both == ["done", "done"]


async def _note(workers: Workers, results: list[str]) -> None:
    results.append(await workers.call(lambda: time.sleep(0.01) or "done"))


@pytest.mark.trio
async def test_results_come_back_in_trios_thread_and_in_order(mailbox) -> None:
    workers = Workers("test", 1, mailbox)
    here, got, done = threading.get_ident(), [], trio.Event()

    def note(number: int) -> None:
        got.append((number, threading.get_ident() == here))
        if number == 99:
            done.set()

    for number in range(100):
        workers.submit(lambda number=number: number, note, pytest.fail)
    with trio.fail_after(TIMEOUT):
        await done.wait()
    assert got == [(number, True) for number in range(100)]
    assert workers.waiting == 0
    workers.close()
    assert workers.join(2.0)


@pytest.mark.trio
async def test_deferred_posts_are_batched_until_an_urgent_one(mailbox, mock_clock) -> None:
    made = []
    mailbox.post_later(lambda: made.append("first"))
    await trio.testing.wait_all_tasks_blocked()
    assert made == ["first"]
    mailbox.post_later(lambda: made.append("second"))
    mailbox.post_later(lambda: made.append("third"))
    await trio.testing.wait_all_tasks_blocked()
    assert made == ["first"]
    mock_clock.jump(PAUSE)
    await trio.testing.wait_all_tasks_blocked()
    assert made == ["first", "second", "third"]
    mailbox.post_later(lambda: made.append("fourth"))
    mailbox.post(lambda: made.append("urgent"))
    await trio.testing.wait_all_tasks_blocked()
    assert made[3:] == ["fourth", "urgent"]


@pytest.mark.trio
async def test_thread_waits_for_a_buffer_until_cancelled() -> None:
    pool = BufferPool(256 * 1024 + SPARE_BYTES)
    first = pool.try_take(200_000)
    closed = threading.Event()

    def borrow() -> memoryview | None:
        return pool.take_blocking(200_000, closed.is_set)

    got = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: trio.to_thread.run_sync(lambda: got.append(borrow())))
        await until_async(lambda: pool._line)
        assert got == []
        pool.give(first)
    assert [len(buffer) for buffer in got] == [256 * 1024 + SPARE_BYTES]
    closed.set()
    assert await trio.to_thread.run_sync(borrow) is None
    pool.give(got[0])
    assert pool.used == 0


@pytest.mark.trio
async def test_job_error_is_raised_to_the_caller_and_the_thread_survives(mailbox) -> None:
    workers = Workers("test", 1, mailbox)
    with pytest.raises(ZeroDivisionError):
        await workers.call(lambda: 1 // 0)
    assert await workers.call(lambda: 7) == 7
    workers.close()


@pytest.mark.trio
async def test_pool_respects_its_limit_and_serves_in_fifo_order() -> None:
    pool = BufferPool(256 * 1024 + SPARE_BYTES)
    first = await pool.take(200_000)
    assert len(first) == 256 * 1024 + SPARE_BYTES
    assert pool.try_take(1) is None
    order = []

    async def taker(name: str, size: int) -> None:
        buffer = await pool.take(size)
        order.append(name)
        pool.give(buffer)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(taker, "large", 200_000)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(taker, "small", 10)
        await trio.testing.wait_all_tasks_blocked()
        pool.give(first)
    assert order == ["large", "small"]
    assert pool.used == 0


def test_pool_reuses_buffers_until_idle() -> None:
    pool = BufferPool(2**20)
    first = pool.try_take(100_000)
    pool.give(first)
    pool.rest()
    assert pool.try_take(100_000) is first
    pool.give(first)
    pool.rest()
    pool.rest()
    assert pool.try_take(100_000) is not first


@pytest.mark.trio
async def test_a_cancelled_taker_leaves_nothing_lent() -> None:
    pool = BufferPool(64 * 1024)
    held = await pool.take(1)
    with trio.move_on_after(0):
        await pool.take(1)
    pool.give(held)
    assert pool.used == 0
    assert pool.try_take(1) is not None


def test_the_accept_limiter_stops_a_source_that_fails_and_forgives_it() -> None:
    limiter = AcceptLimiter()
    for _ in range(int(FAILURES)):
        if limiter.enter("10.0.0.1", 0.0):
            limiter.leave("10.0.0.1", welcome=False, now=0.0)
    assert not limiter.enter("10.0.0.1", 0.0)
    assert limiter.enter("10.0.0.2", 0.0)
    assert limiter.enter("10.0.0.1", 1.0)


def test_members_behind_one_address_all_get_in() -> None:
    limiter = AcceptLimiter()
    for _ in range(10):
        assert all(limiter.enter("10.0.0.1", 0.0) for _ in range(MAX_HANDSHAKES))
        for _ in range(MAX_HANDSHAKES):
            limiter.leave("10.0.0.1", welcome=True, now=0.0)


def test_pieces_are_ten_milliseconds_within_their_limits() -> None:
    slow, fast = Pace(), Pace()
    for meter, rate in ((slow, 1e6), (fast, 1e9)):
        meter.begin(0.0)
        meter.moved(int(rate), 1.0)
    assert slow.piece() == MIN_PIECE
    assert fast.piece() == MAX_PIECE
    assert Pace().piece() == 64 * 1024


def test_pieces_are_large_on_a_fast_link_when_cpu_bound() -> None:
    meter = Pace()
    meter.begin(0.0)
    meter.moved(10_000, 1.0)
    meter.line = 1e5  # the kernel reports a slow link too
    assert meter.piece() == MIN_PIECE
    meter.line = 1e9
    assert meter.piece() == 256 * 1024


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the kernel does not say")
def test_tcp_info_reports_the_delivery_rate() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as one,
        server.accept()[0] as other,
    ):
        for _ in range(20):
            one.sendall(bytes(2**18))
            other.recv(2**18, socket.MSG_WAITALL)
        assert tcp_info(one).delivery_rate > 1e6
    assert tcp_info(one).delivery_rate == 0.0, "it is closed"


def test_idle_time_is_not_slowness() -> None:
    meter = Pace()
    meter.begin(0.0)
    meter.moved(1000, 1.0)
    meter.pause()
    meter.begin(100.0)
    meter.moved(1000, 101.0)
    assert meter.rate == 1000.0


@pytest.mark.trio
async def test_waiters_for_one_name_are_bounded(mailbox) -> None:
    workers = Workers("test", 1, mailbox)
    stuck = threading.Event()
    resolver = Resolver(workers, lambda host: "127.0.0.1" if stuck.wait(TIMEOUT) else "")
    answers: list[object] = []
    taken = [resolver.resolve("slow.example", answers.append) for _ in range(MAX_WAITING + 3)]
    assert taken == [True] * MAX_WAITING + [False] * 3
    stuck.set()
    await until_async(lambda: len(answers) >= MAX_WAITING)
    assert set(answers) == {"127.0.0.1"}
    assert resolver.known("slow.example") == "127.0.0.1"
    workers.close()


@pytest.mark.trio
async def test_slow_dns_failure_is_cached_longer(mailbox, mock_clock) -> None:
    # Node metadata may name hosts whose DNS server never answers; they must not block seed lookups.
    def ask(host: str) -> str:
        mock_clock.jump(5.0)
        raise OSError("nobody answers")

    resolver = Resolver(Workers("names", 2, mailbox), ask)
    with pytest.raises(OSError, match="nobody answers"):
        await resolver.find(Address("slow.example", 1))
    until, _ = resolver._known["slow.example"]
    assert until - trio.current_time() == KEPT_FAILURE + 5.0 * FAILURE_FACTOR > KEPT_FAILURE + 40


@pytest.mark.parametrize("host", ["a..b", "\u00fc" * 70])
def test_invalid_host_name_is_reported(host: str) -> None:
    with pytest.raises(OperationFailed, match="is not a host name"):
        open_ports(Address(host, 0))


def test_tcp_and_udp_share_a_port_and_a_taken_port_is_reported() -> None:
    ports = open_ports(Address("127.0.0.1", 0))
    assert ports.tcp.getsockname()[1] == ports.udp.getsockname()[1] == ports.address.port
    with pytest.raises(OperationFailed, match="is another peer running there"):
        open_ports(ports.address)
    ports.close()


@pytest.mark.trio
async def test_jobs_queued_during_a_batch_form_the_next_batch(
    mailbox,
) -> None:
    workers, go, sizes, results = Workers("test", 2, mailbox), threading.Event(), [], []

    def work(jobs):
        sizes.append(len(jobs))
        go.wait(TIMEOUT)
        return one_by_one(jobs)

    batches = Batches(workers, work)
    with trio.fail_after(TIMEOUT):
        for divisor in (1, 2, 0, 4):
            batches.submit(
                lambda by=divisor: 8 // by, results.append, lambda error: results.append(type(error))
            )
            await until_async(lambda: sizes)
        go.set()
        await until_async(lambda: len(results) >= 4)
    assert (sizes, results) == ([1, 3], [8, 4, ZeroDivisionError, 2])
