"""Operations on older versions: list them, wait for one, and republish one (rollback).

`protocol/replicas/history.py` finds and downloads the versions; this module waits for it.
"""

import math

import trio

from ringgossip.content.metadata import require_artifact_name
from ringgossip.content.record import MAX_SEQUENCE, Record
from ringgossip.content.sidecars import belongs_to, bundle_key
from ringgossip.errors import OperationFailed, TimedOut, UsageError
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS, normalise_kind
from ringgossip.node.contents import Contents
from ringgossip.node.engine import Engine
from ringgossip.node.publisher import Publisher
from ringgossip.node.results import artifact_of
from ringgossip.node.waiting import Waiter
from ringgossip.protocol.bucket.contents import BUCKET, BUCKET_NAME
from ringgossip.protocol.core import Published
from ringgossip.protocol.policy.eligibility import CODES
from ringgossip.results import Artifact, Version

_QUERY_TIMEOUT = 5.0  # seconds that a listing waits for records from other peers
_QUERY_POLL = 0.02
_POLL = 0.5
_MAX_NAMED = 10  # Most version numbers that an error message lists.

_Available = list[tuple[Record, list[PeerId]]]


class HistoryVerbs:
    """`versions`, `wait_for(version=...)` and `rollback` of one peer."""

    def __init__(self, engine: Engine, publisher: Publisher, contents: Contents, waiter: Waiter) -> None:
        self._engine = engine
        self._core = engine.core
        self._publisher = publisher
        self._contents = contents
        self._waiter = waiter

    # --- listing ----------------------------------------------------------------------------------

    async def versions(self, kind: str, name: str, origin: str | None) -> list[Version]:
        """Return the versions of `name` that live members hold, the current one first."""
        kind, name = normalise_kind(kind), require_artifact_name(name)
        found = await self._find(kind, name, origin, math.inf)
        return [
            Version(
                record.origin,
                record.sequence,
                record.life.published_at / 1000 or None,
                record.size,
                tuple(
                    sorted(
                        BUCKET_NAME if peer == BUCKET else self._core.query.name_of(peer) for peer in holders
                    )
                ),
            )
            for record, holders in found
        ]

    def _newest(self, kind: str, name: str, origin: str | None) -> list[Record]:
        """Return each author's newest record of a name; a folder's name needs no trailing slash."""
        named = self._core.query.named
        records = (*named(kind, name), *named(kind, f"{name}/"))
        return [record for record in records if origin in (None, record.origin)]

    def _available(self, kind: str, name: str, origin: str | None) -> _Available:
        keys = (record.key for record in self._newest(kind, name, origin))
        found = [version for key in keys for version in self._core.query.available_versions(key)]
        return sorted(found, key=lambda one: (-one[0].stamp, one[0].origin, -one[0].sequence))

    async def _find(
        self, kind: str, name: str, origin: str | None, deadline: float, sequence: int | None = None
    ) -> _Available:
        """Ask peers for the version records that we lack, and return the available versions.

        With `sequence`, wait only for the records with that version number.
        """
        await self._waiter.first_exchange(deadline)
        core, deadline = self._core, min(deadline, trio.current_time() + _QUERY_TIMEOUT)
        keys = [record.key for record in self._newest(kind, name, origin)]
        for key in keys:
            self._engine.perform(core.find_versions(key, trio.current_time()))
        while (
            any(core.query.is_finding_versions(key, sequence) for key in keys)
            and trio.current_time() < deadline
        ):
            await self._waiter.pause(_QUERY_POLL)
        return self._available(kind, name, origin)

    async def _resolve(
        self, kind: str, name: str, origin: str | None, sequence: int, deadline: float
    ) -> Record | None:
        """Return the version with this number; raise `UsageError` if several authors have one."""
        found = await self._find(kind, name, origin, deadline, sequence)
        # Also consider each author's newest listed version, even if we know of no node that holds it yet.
        newest = [one for one in self._newest(kind, name, origin) if not self._core.query.unlisted(one)]
        matches = {one.key: one for one in (*(one for one, _ in found), *newest) if one.sequence == sequence}
        if len(matches) > 1:
            origins = " and ".join(sorted(key.origin for key in matches))
            raise UsageError(f"{origins} each have a version {sequence} of {name}: choose one with --origin")
        return next(iter(matches.values()), None)

    def _why_unavailable(self, kind: str, name: str, origin: str | None, sequence: int) -> str:
        newest = self._newest(kind, name, origin)
        if not newest:
            return f"{origin} has not published it" if origin else "no node has published it"
        if all(map(self._core.query.unlisted, newest)):
            return f"it is {self._core.query.unlisted(newest[0])}"
        numbers = sorted({record.sequence for record, _ in self._available(kind, name, origin)})
        listing = "..., " * (len(numbers) > _MAX_NAMED) + ", ".join(map(str, numbers[-_MAX_NAMED:]))
        if all(record.sequence < sequence for record in newest):
            return f"it is not published yet (available: {listing or 'none'})"
        return (
            f"no living member is known to hold it (available: {listing or 'none'}); "
            "holders keep older versions if they are published with --keep-versions"
        )

    # --- waiting ----------------------------------------------------------------------------------

    async def wait_for(
        self, kind: str, name: str, origin: str | None, newer_than: int | None, sequence: int, timeout: float
    ) -> Artifact:
        """Return exactly this version once a verified copy is here."""
        kind, name = normalise_kind(kind), require_artifact_name(name)
        _require_sequence(sequence)
        if newer_than is not None and sequence <= newer_than:
            raise UsageError(f"version {sequence} is not newer than {newer_than}: give only one of the two")
        core, deadline = self._core, trio.current_time() + timeout
        while True:
            record = await self._resolve(kind, name, origin, sequence, deadline)
            if record is not None:
                # Fetch even if the version is already here, because that renews the lease that keeps it.
                refusal = self._fetch(record)
                if (here := self._if_here(record)) is not None and here.via:
                    return here
                # Look the copy up again after verifying it: it may have been found damaged or renamed
                # meanwhile.
                if here and await self._contents.verify(record, deadline) and (here := self._if_here(record)):
                    return here
            now = trio.current_time()
            if now >= deadline:
                if record is None:
                    why = self._why_unavailable(kind, name, origin, sequence)
                else:
                    why = refusal or core.query.progress_of(record.key, now) or "its download has not begun"
                raise TimedOut(f"version {sequence} of {kind} {name} is not here after {timeout:g} s: {why}")
            await self._waiter.pause(min(deadline - now, _POLL))

    def _fetch(self, record: Record) -> str:
        """Request a version's download; return why this node refuses to receive it, or an empty string."""
        core, now = self._core, trio.current_time()
        newest = core.query.record(record.key)
        assert newest is not None
        code = core.query.fetch_refusal(core.me, newest)
        if record == newest:
            self._engine.perform(core.ask(record, "normal", now))
        elif code in ("", "storage_group") or record in core.query.held_of(record.key):
            self._engine.perform(core.fetch_version(record, now))
        return "" if code in ("", "storage_group") else f"{core.name}: {CODES.get(code, code)}"

    def _if_here(self, record: Record) -> Artifact | None:
        core = self._core
        shared = core.query.shared_copy(record.key)
        if shared is not None and shared.record == record:
            return artifact_of(core.query.artifact(record), None)
        if record not in core.query.held_of(record.key):
            return None
        path = self._engine.store.path_of(record)
        if path is None and record != core.query.visible(record.key):
            return None
        artifact = artifact_of(core.query.artifact(record), None)
        return artifact._replace(path=None if path is None else str(path), via="")

    # --- rolling back -----------------------------------------------------------------------------

    async def rollback(
        self, kind: str, name: str, origin: str | None, sequence: int, deadline: float
    ) -> tuple[Published, tuple[str, ...]]:
        """Republish a version's content as the next version; return the core's answer and any warnings.

        Waits until the new version is complete here, or anywhere if this node does not receive its kind.
        """
        kind, name = normalise_kind(kind), require_artifact_name(name)
        _require_sequence(sequence)
        if KINDS[kind].live:
            raise UsageError(
                f"{kind} cannot be rolled back, because the next snapshot of the live database would undo "
                f"it: get the file with `ringgossip wait {kind} {name} --version {sequence}`"
            )
        core = self._core
        target = await self._resolve(kind, name, origin, sequence, deadline)
        if target is None or all(one != target for one, _ in core.query.available_versions(target.key)):
            why = self._why_unavailable(kind, name, origin, sequence)
            raise OperationFailed(f"cannot roll {kind} {name} back to version {sequence}: {why}")
        current = core.query.latest(kind, target.name) or target
        if current.root == target.root and core.query.available_versions(current.key)[0][0] == current:
            return Published(0, current, unchanged=True), ()
        await self._fetch_if_only_in_bucket(target, deadline)
        warnings = await self._roll_back_sidecars(target, deadline)
        answer = await self._publisher.roll_back(target, current, deadline)
        record = answer.record
        while not self._if_here(record) and core.query.record(record.key) == record:
            if core.query.current(record) != record:
                raise OperationFailed(
                    f"{kind} {name} was not rolled back: the last copy of version {sequence} was lost before "
                    f"version {record.sequence} was made from it; see `ringgossip versions`"
                )
            if core.query.fetch_refusal(core.me, record) and core.query.holders(record):
                break
            now = trio.current_time()
            if now >= deadline:
                why = core.query.why_not_here(record, now)
                return answer, (*warnings, f"it is published, but not on this node yet: {why.rstrip('.')}")
            await self._waiter.pause(min(deadline - now, _POLL))
        return answer, warnings

    async def _fetch_if_only_in_bucket(self, record: Record, deadline: float) -> None:
        """Download a version that no member holds: a rollback takes its content from a member's copy."""
        while (record, [BUCKET]) in self._core.query.available_versions(record.key):
            refusal, now = self._fetch(record), trio.current_time()
            if refusal or now >= deadline:
                why = refusal or "it was not downloaded in time; try again"
                raise OperationFailed(
                    f"cannot roll back to {record.key.text}@{record.sequence}, "
                    f"which only the bucket has: {why}"
                )
            await self._waiter.pause(min(deadline - now, _POLL))
        if all(one != record for one, _ in self._core.query.available_versions(record.key)):
            raise OperationFailed(
                f"cannot roll back to {record.key.text}@{record.sequence}: no copy is intact"
            )

    async def _roll_back_sidecars(self, target: Record, deadline: float) -> tuple[str, ...]:
        """Republish the sidecars of a version, if any are left; return warnings."""
        kind, origin, name = bundle_key(target.key)
        current = self._core.query.latest(kind, name)
        if current is None:
            return ()
        found = await self._find(kind, name, origin, deadline)
        bundle = next((record for record, _ in found if belongs_to(record, target)), None)
        if bundle is None:
            return (f"version {target.sequence} has no sidecars, or no living member holds them",)
        try:
            await self._fetch_if_only_in_bucket(bundle, deadline)
            await self._publisher.roll_back(bundle, current, deadline)
        except OperationFailed as error:
            return (f"it has no sidecars: {error}",)
        return ()


def _require_sequence(sequence: int) -> None:
    if isinstance(sequence, bool) or not isinstance(sequence, int) or not 1 <= sequence <= MAX_SEQUENCE:
        raise UsageError(f"a version is a whole number from 1, not {sequence!r}")
