"""Batching of index writes, and what happens when they fail. The tests run the jobs manually."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.protocol.core import Emit, Persist, PersistCertificate, VerifyRecords
from ringgossip.runtime.disk_effects import DiskEffects
from tests.helpers.artifacts import Origin, manifest_of
from tests.helpers.facts import Saying

ORIGIN = Origin()


class Disk:
    """Stands in for the store, index thread, core and engine; records writes and notifications."""

    def __init__(self) -> None:
        self.restored = SimpleNamespace(store=b"ours....")
        self.index = self.core = self.signatures = self.tiny = self
        self.waiting = 0
        self.jobs: list[tuple[Callable[[], Any], Callable[[Any], None], Callable[[Exception], None]]] = []
        self.written: list[tuple[list[Record], list[bytes]]] = []
        self.told: list[str] = []
        self.full = False

    def submit(self, *job: Any) -> None:
        self.jobs.append(job)

    def bookkeeper(self, root: bytes) -> Disk:
        return self

    def may_adopt(self, record: Record) -> bool:
        return False

    def persist_batch(self, records: list[Record], certificates: list[bytes]) -> None:
        if self.full:
            raise StoreError("the disk is full")
        self.written.append((records, certificates))

    def record_persisted(self, record: Record, now: float) -> list[Any]:
        self.told.append(f"{record.name} is on disk")
        return []

    def persist_failed(self, record: Record, reason: str, now: float) -> list[Any]:
        self.told.append(f"{record.name}: {reason}")
        return []

    def next(self, call: Callable[[], None]) -> None:
        self.jobs.append((call, lambda _: None, lambda _: None))

    def records_verified(self, batch: int, reasons: tuple[str | None, ...], now: float) -> list[Any]:
        self.told.append(f"{batch}: {reasons}")
        return []

    def perform(self, effects: list[Any]) -> None:
        self.told += [effect.event.reason for effect in effects if isinstance(effect, Emit)]

    def run(self) -> None:
        """Run the jobs that are queued now."""
        jobs, self.jobs = self.jobs, []
        for work, done, failed in jobs:
            try:
                result = work()
            except StoreError as error:
                failed(error)
            else:
                done(result)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    monkeypatch.setattr("ringgossip.runtime.disk_effects._now", lambda: 0.0)
    return Disk()


@pytest.fixture
def effects(disk: Disk) -> DiskEffects:
    stand_in: Any = disk
    return DiskEffects(stand_in, stand_in, stand_in, "ringrift", stand_in)


def record(name: str) -> Record:
    return ORIGIN.record(manifest_of(1), name)


def test_inline_verification_result_is_deferred_to_the_next_input(disk: Disk, effects: DiskEffects) -> None:
    effects.verify(VerifyRecords(7, ((record("a.db"), b"no certificate"),)))
    assert not disk.told and len(disk.jobs) == 1
    disk.run()
    [verdict] = disk.told
    assert verdict.startswith("7: ('certificate is damaged")


def test_writes_queued_during_a_write_are_batched(disk: Disk, effects: DiskEffects) -> None:
    ders = [bytes([number % 256, number // 256]) for number in range(300)]
    for der in ders[:299]:
        effects.persist_certificate(PersistCertificate(der))
    effects.persist(Persist(record("a.db")))
    effects.persist_certificate(PersistCertificate(ders[299]))
    while disk.jobs:
        assert len(disk.jobs) == 1
        disk.run()
    assert [(len(records), len(certificates)) for records, certificates in disk.written] == [
        (0, 1),
        (1, 256),
        (0, 43),
    ]
    assert [der for _, certificates in disk.written for der in certificates] == ders
    assert disk.told == ["a.db is on disk"]


def test_failed_write_is_reported_and_certificates_are_retried(disk: Disk, effects: DiskEffects) -> None:
    effects.persist(Persist(record("a.db")))
    effects.persist_certificate(PersistCertificate(b"bob"))
    effects.persist(Persist(record("b.db")))
    disk.full = True
    disk.run()
    assert len(disk.jobs) == 1  # b.db, which was queued
    disk.run()
    assert disk.jobs == []  # no retry loop
    assert disk.told == [
        Saying("1 records ... 0 certificates ... disk is full"),
        "a.db: the disk is full",
        Saying("1 records ... 1 certificates ... disk is full"),
        "b.db: the disk is full",
    ]
    disk.full = False
    effects.persist_certificate(PersistCertificate(b"carol"))
    disk.run()
    assert disk.written == [([], [b"bob", b"carol"])]


def test_own_records_of_one_content_wait_for_its_jobs_but_not_for_each_other(disk, effects, monkeypatch):
    twins = [record("a.db"), record("b.db")]
    disk.restored.store = twins[0].store
    written = []
    monkeypatch.setattr(effects._own, "submit", lambda effect, *_: written.append(effect.record))
    effects._submit_in_order(twins[0].root, lambda: None, lambda _: [], lambda _: [])
    for twin in twins:
        effects.persist(Persist(twin))
    assert not written
    disk.run()
    assert written == twins and not disk.jobs
