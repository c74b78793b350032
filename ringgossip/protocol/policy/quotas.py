"""Byte quotas: how much one origin, or all nodes of one token, can make this node store.

Every version held is charged to its origin's account and to its token's. A download starts only if its growth
fits: its size, less what it replaces. Otherwise it waits here until the account has room. Nothing is evicted.

A download stays charged while it is interrupted, because its partial file stays. An origin could otherwise
fill the disk with versions that it never serves completely.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from ringgossip._base.text import bytes_text, count_text, names_text
from ringgossip.content.folders import DISK_BYTES
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.problems import Problem, problem
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.policy.eligibility import YES, No, Verdict
from ringgossip.protocol.policy.rules import Rules

_MIN_CHARGE = 4096  # Even an empty file takes a block and a row of the index.
_RECHECK = 5.0  # seconds between two checks of the waiting versions


class Account(NamedTuple):
    """An origin or a token, by name."""

    name: str
    is_token: bool = False

    @property
    def setting(self) -> str:
        """The key of node.yaml that limits this account."""
        return "bytes_per_token" if self.is_token else "bytes_per_origin"


class FullAccount(NamedTuple):
    """An account for which versions are waiting. `origins` are the nodes that published them."""

    account: Account
    used: int
    limit: int
    origins: tuple[str, ...]
    waiting: int


@dataclass(slots=True)
class _Download:
    record: Record
    growth: int
    before: bytes  # the root of an earlier, unfinished version, whose chunks this one may reuse


@dataclass(slots=True)
class _Waiting:
    records: dict[ArtifactKey, Record] = field(default_factory=dict)
    room: float | None = None  # the account's room when none of them fitted; None if unchecked


def charge_of(record: Record) -> int:
    """Return the bytes that a version counts for."""
    on_disk = record.metadata.get(DISK_BYTES) if record.is_folder else None
    return max(record.size, _MIN_CHARGE, on_disk if type(on_disk) is int else 0)


class Quotas:
    """Keeps the accounts, admits downloads, and holds those that do not fit. `Transfer` drives it."""

    def __init__(self, rules: Rules, replaced_by: Callable[[Record], list[Record]] = lambda _: []) -> None:
        """`replaced_by` returns the versions that we stop holding once a new one is complete."""
        self._rules = rules
        self._replaced_by = replaced_by
        self._used: dict[Account, int] = {}
        self._downloads: dict[ArtifactKey, _Download] = {}
        self._waiting: dict[Account, _Waiting] = {}
        self._waits_for: dict[ArtifactKey, Account] = {}
        self.check_at = NEVER

    # --- accounts ---------------------------------------------------------------------------------

    def _accounts(self, record: Record) -> list[Account]:
        signer = self._rules.catalog.certificate(record.signer)
        if signer is None or signer.grant is None:
            return [Account(record.origin)]
        return [Account(record.origin), Account(signer.grant.token, is_token=True)]

    def _limits(self, record: Record) -> Iterator[tuple[Account, int]]:
        """Yield the accounts that limit a version, each with its limit in bytes."""
        quota, disk = self._rules.settings.quota, self._rules.disk
        if record.origin == self._rules.myself().name:
            return
        origin, *token = self._accounts(record)
        if quota.bytes_per_origin is not None:
            yield origin, quota.bytes_per_origin
        elif token and disk is not None:
            yield origin, (disk.used + disk.free) // 2
        if token and quota.bytes_per_token is not None:
            yield token[0], quota.bytes_per_token

    def _charge(self, record: Record, amount: int) -> None:
        for account in self._accounts(record):
            used = self._used[account] = self._used.get(account, 0) + amount
            if used <= 0:
                del self._used[account]

    def held(self, record: Record, is_held: bool) -> None:
        """Charge a version that is now complete here, or refund one that no longer is."""
        self._charge(record, charge_of(record) if is_held else -charge_of(record))
        download = self._downloads.get(record.key)
        if is_held and download is not None and download.record.sequence <= record.sequence:
            self.discard(record.key)  # The store deletes the partial files of earlier versions itself.

    def _growth(self, record: Record) -> int:
        replaced = self._replaced_by(record)
        return max(0, charge_of(record) - sum(map(charge_of, replaced)))

    def _used_without(self, account: Account, key: ArtifactKey) -> int:
        download = self._downloads.get(key)
        own = download.growth if download and account in self._accounts(download.record) else 0
        return self._used.get(account, 0) - own

    def _exceeded(self, record: Record) -> tuple[Account, int] | None:
        for account, limit in self._limits(record):
            growth = self._growth(record)
            if growth and self._used_without(account, record.key) + growth > limit:
                return account, limit
        return None

    def room(self, record: Record) -> list[tuple[Account, int]]:
        """Return the accounts that limit a version, each with the bytes that it has left."""
        return [
            (account, max(0, limit - self._used.get(account, 0))) for account, limit in self._limits(record)
        ]

    def is_short(self, record: Record) -> bool:
        """Return whether an account of this held version is over its limit, or has no room for another."""
        return any(
            account in self._waiting or self._used.get(account, 0) + charge_of(record) > limit
            for account, limit in self._limits(record)
        )

    def verdict(self, record: Record) -> Verdict:
        """Return whether a version that we lack fits into the quotas."""
        exceeded = self._exceeded(record)
        if exceeded is None:
            return YES
        account, limit = exceeded
        whose = f"the nodes of {account.name}, such as {record.origin}," if account.is_token else account.name
        return No(
            "quota",
            f"{whose} would exceed `quota.{account.setting}` of {bytes_text(limit)} on "
            f"{self._rules.myself().name}: {bytes_text(self._used_without(account, record.key))} are stored, "
            f"and this version adds {bytes_text(self._growth(record))}",
        )

    # --- downloads --------------------------------------------------------------------------------

    def begin(self, record: Record) -> list[bytes]:
        """Charge a download that fits; return the roots whose partial files must now be deleted."""
        roots = [root for root in self.discard(record.key) if root != record.root]
        if next(self._limits(record), None) is None:
            return []
        growth = self._growth(record)
        self._downloads[record.key] = _Download(record, growth, roots[0] if roots else b"")
        self._charge(record, growth)
        return roots[1:]

    def discard(self, key: ArtifactKey) -> list[bytes]:
        """Refund an artifact's download; return the roots of its partial files, the latest first."""
        download = self._downloads.pop(key, None)
        if download is None:
            return []
        self._charge(download.record, -download.growth)
        return [root for root in (download.record.root, download.before) if root]

    # --- waiting ----------------------------------------------------------------------------------

    def hold(self, record: Record, now: float) -> bool:
        """Keep a version that does not fit; return whether it is the first of its account to wait."""
        exceeded = self._exceeded(record)
        assert exceeded is not None
        self.leave(record.key)
        account = self._waits_for[record.key] = exceeded[0]
        first = account not in self._waiting
        waiting = self._waiting.setdefault(account, _Waiting())
        waiting.records[record.key], waiting.room = record, None
        self.check_at = min(self.check_at, now + _RECHECK)
        return first

    def leave(self, key: ArtifactKey) -> None:
        """Stop keeping an artifact's version, if one is waiting."""
        if (account := self._waits_for.pop(key, None)) is not None:
            del self._waiting[account].records[key]

    def take_fitting(self, now: float) -> list[Record]:
        """Remove and return the waiting versions for which their account has room by now."""
        if now < self.check_at:
            return []
        found = []
        for account, waiting in list(self._waiting.items()):
            if not waiting.records:
                del self._waiting[account]
                continue
            room = self._limit_of(account, waiting) - self._used.get(account, 0)
            if room == waiting.room:
                continue
            waiting.room = room
            for record in list(waiting.records.values()):
                begun = self._used.get(account, 0) - self._used_without(account, record.key)
                if (growth := self._growth(record)) == 0 or growth - begun <= room:
                    room, waiting.room = room - growth, None
                    self.leave(record.key)
                    found.append(record)
        self.check_at = now + _RECHECK if self._waiting else NEVER
        return found

    def _limit_of(self, account: Account, waiting: _Waiting) -> float:
        return dict(self._limits(next(iter(waiting.records.values())))).get(account, float("inf"))

    def waiting(self) -> list[Record]:
        """Return the versions that wait for room."""
        return [record for waiting in self._waiting.values() for record in waiting.records.values()]

    def problems(self) -> list[Problem]:
        """Return one problem for the origins and tokens whose new versions wait for room."""
        if not (full := self.full()):
            return []
        account, used, limit, origins, waiting = full[0]
        who = f"{account.name} ({names_text(origins)})" if account.is_token else account.name
        needed = sum(map(self._growth, self._waiting[account].records.values()))
        others = f", as did {names_text([one.account.name for one in full[1:]])}" if full[1:] else ""
        text = (
            f"{who} reached its quota{others}: {bytes_text(used)} of {bytes_text(limit)} are stored, and "
            f"{count_text(waiting, 'artifact is', 'artifacts are')} waiting for {bytes_text(needed)} more"
        )
        remedy = f"raise `quota: {{{account.setting}: ...}}` in node.yaml, or remove some of its data"
        if getattr(self._rules.settings.quota, account.setting) is None:
            remedy = f"a token node may fill half of this disk by default: {remedy}"
        return [problem("quota_reached", text, remedy)]

    def full(self) -> list[FullAccount]:
        """Return the accounts for which versions are waiting."""
        return [
            FullAccount(
                account,
                self._used.get(account, 0),
                int(limit),
                tuple(dict.fromkeys(key.origin for key in waiting.records)),
                len(waiting.records),
            )
            for account, waiting in self._waiting.items()
            if waiting.records and (limit := self._limit_of(account, waiting)) < float("inf")
        ]
