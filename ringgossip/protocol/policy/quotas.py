"""Byte quotas: how much one origin, or all nodes of one token, can make this node store.

Every version held is charged to its origin's account and to its token's. A download starts only if its growth
fits: its size, less what it replaces. Otherwise it waits here until the account has room. Nothing is evicted.

A download stays charged while it is interrupted, because its partial file stays. An origin could otherwise
fill the disk with versions that it never serves completely.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from ringgossip._base.text import bytes_text, count_text, names_text
from ringgossip.content.folders import DISK_BYTES
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.problems import Problem, problem
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.policy.receiving_rules import YES, Eligibility, Refusal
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
    """A download that is charged to its accounts."""

    record: Record
    growth: int  # the bytes charged
    earlier_root: bytes  # of an unfinished version whose chunks this one may reuse; empty if there is none


@dataclass(slots=True)
class _WaitingVersions:
    """The versions that wait for room in one account."""

    records: dict[ArtifactKey, Record] = field(default_factory=dict)
    insufficient_room: float | None = None  # the account's room when none of them fitted; None if unchecked


def charge_of(record: Record) -> int:
    """Return the bytes that a version counts for."""
    charge = max(record.size, _MIN_CHARGE)
    if record.is_folder:
        bytes_on_disk = record.metadata.get(DISK_BYTES)
        if type(bytes_on_disk) is int:
            return max(charge, bytes_on_disk)
    return charge


class Quotas:
    """Keeps the accounts, admits downloads, and holds those that do not fit. `Transfer` drives it."""

    def __init__(self, rules: Rules, replaced_by: Callable[[Record], list[Record]] = lambda _: []) -> None:
        """`replaced_by` returns the versions that we stop holding once a new one is complete."""
        self._rules = rules
        self._replaced_by = replaced_by
        self._used: dict[Account, int] = {}
        self._downloads: dict[ArtifactKey, _Download] = {}
        self._waiting: dict[Account, _WaitingVersions] = {}
        self._waits_for: dict[ArtifactKey, Account] = {}
        self.check_at = NEVER

    # --- accounts ---------------------------------------------------------------------------------

    def _token_account(self, record: Record) -> Account | None:
        """Return the account of the token with which a version's author has joined, if it used one."""
        signer = self._rules.catalog.certificate(record.signer)
        if signer is None or signer.grant is None:
            return None
        return Account(signer.grant.token, is_token=True)

    def _accounts(self, record: Record) -> list[Account]:
        """Return the accounts to which a version is charged, whether or not they have a limit."""
        token_account = self._token_account(record)
        if token_account is None:
            return [Account(record.origin)]
        return [Account(record.origin), token_account]

    def _limits(self, record: Record) -> Iterator[tuple[Account, int]]:
        """Yield the accounts that limit a version, each with its limit in bytes."""
        quota = self._rules.settings.quota
        disk = self._rules.disk
        if record.origin == self._rules.myself().name:
            return
        token_account = self._token_account(record)
        if quota.bytes_per_origin is not None:
            yield Account(record.origin), quota.bytes_per_origin
        elif token_account is not None and disk is not None:
            # By default, a token node may fill half of this disk.
            yield Account(record.origin), (disk.used + disk.free) // 2
        if token_account is not None and quota.bytes_per_token is not None:
            yield token_account, quota.bytes_per_token

    def _charge(self, record: Record, amount: int) -> None:
        """Add `amount` bytes to each account of a version. A negative amount is a refund."""
        for account in self._accounts(record):
            used = self._used.get(account, 0) + amount
            if used > 0:
                self._used[account] = used
            else:
                self._used.pop(account, None)

    def on_holding_changed(self, record: Record, is_held: bool) -> None:
        """Charge a version that is now complete here, or refund one that no longer is."""
        if not is_held:
            self._charge(record, -charge_of(record))
            return
        self._charge(record, charge_of(record))
        download = self._downloads.get(record.key)
        if download is not None and download.record.sequence <= record.sequence:
            # The store deletes the partial files of earlier versions itself.
            self.refund_download(record.key)

    def _growth(self, record: Record) -> int:
        """Return the bytes that a version adds: its charge, less that of the versions that it replaces."""
        refund = sum(charge_of(replaced) for replaced in self._replaced_by(record))
        return max(0, charge_of(record) - refund)

    def _download_charge(self, account: Account, key: ArtifactKey) -> int:
        """Return the bytes that an artifact's unfinished download has already been charged in an account."""
        download = self._downloads.get(key)
        if download is None or account not in self._accounts(download.record):
            return 0
        return download.growth

    def _used_without(self, account: Account, key: ArtifactKey) -> int:
        """Return an account's used bytes, not counting the unfinished download of this artifact."""
        return self._used.get(account, 0) - self._download_charge(account, key)

    def _exceeded_limit(self, record: Record) -> tuple[Account, int] | None:
        """Return the first account that has no room for a version, and its limit; None if the version fits.

        A version that adds no bytes always fits.
        """
        for account, limit in self._limits(record):
            growth = self._growth(record)
            if growth > 0 and self._used_without(account, record.key) + growth > limit:
                return account, limit
        return None

    def room_by_account(self, record: Record) -> list[tuple[Account, int]]:
        """Return the accounts that limit a version, each with the bytes left; negative if it is over."""
        return [(account, limit - self._used.get(account, 0)) for account, limit in self._limits(record)]

    def largest_waiting(self, account: Account) -> int:
        """Return the charge of the largest version that waits for room in an account."""
        waiting = self._waiting.get(account)
        return 0 if waiting is None else max(map(charge_of, waiting.records.values()), default=0)

    def lacks_room(self, record: Record) -> bool:
        """Return whether an account of this held version is over its limit, or has no room for another."""
        for account, limit in self._limits(record):
            if account in self._waiting:
                return True
            if self._used.get(account, 0) + charge_of(record) > limit:
                return True
        return False

    def verdict(self, record: Record) -> Eligibility:
        """Return whether a version that we lack fits into the quotas."""
        exceeded = self._exceeded_limit(record)
        if exceeded is None:
            return YES
        account, limit = exceeded
        if account.is_token:
            authors = f"the nodes of {account.name}, such as {record.origin},"
        else:
            authors = account.name
        return Refusal(
            "quota",
            f"{authors} would exceed `quota.{account.setting}` of {bytes_text(limit)} on "
            f"{self._rules.myself().name}: {bytes_text(self._used_without(account, record.key))} are stored, "
            f"and this version adds {bytes_text(self._growth(record))}",
        )

    # --- downloads --------------------------------------------------------------------------------

    def charge_download(self, record: Record) -> list[bytes]:
        """Charge a download that fits; return the roots whose partial files must now be deleted."""
        partial_roots = self.refund_download(record.key)
        has_limit = next(self._limits(record), None) is not None
        if not has_limit:
            return []
        # Of the other versions' partial files, the latest stays: this download may reuse its chunks.
        other_roots = [root for root in partial_roots if root != record.root]
        earlier_root = other_roots[0] if other_roots else b""
        roots_to_delete = other_roots[1:]
        growth = self._growth(record)
        self._downloads[record.key] = _Download(record, growth, earlier_root)
        self._charge(record, growth)
        return roots_to_delete

    def refund_download(self, key: ArtifactKey) -> list[bytes]:
        """Refund an artifact's download; return the roots of its partial files, the latest first."""
        download = self._downloads.pop(key, None)
        if download is None:
            return []
        self._charge(download.record, -download.growth)
        return [root for root in (download.record.root, download.earlier_root) if root]

    # --- waiting ----------------------------------------------------------------------------------

    def enqueue(self, record: Record, now: float) -> bool:
        """Queue a version that does not fit; return whether it is the first of its account to wait."""
        exceeded = self._exceeded_limit(record)
        assert exceeded is not None
        account, _ = exceeded
        self.dequeue(record.key)
        self._waits_for[record.key] = account
        is_first = account not in self._waiting
        waiting = self._waiting.setdefault(account, _WaitingVersions())
        waiting.records[record.key] = record
        waiting.insufficient_room = None
        self.check_at = min(self.check_at, now + _RECHECK)
        return is_first

    def dequeue(self, key: ArtifactKey) -> None:
        """Remove an artifact's version from the queue, if one is waiting."""
        account = self._waits_for.pop(key, None)
        if account is not None:
            del self._waiting[account].records[key]

    def take_fitting(self, now: float) -> list[Record]:
        """Remove and return the waiting versions for which their account has room by now."""
        if now < self.check_at:
            return []
        fitting: list[Record] = []
        for account, waiting in list(self._waiting.items()):
            if waiting.records:
                fitting += self._take_fitting_of(account, waiting)
            else:
                del self._waiting[account]
        self.check_at = now + _RECHECK if self._waiting else NEVER
        return fitting

    def _take_fitting_of(self, account: Account, waiting: _WaitingVersions) -> list[Record]:
        """Remove and return those of one account's waiting versions that fit into its room together."""
        room = self._limit_of(account, waiting) - self._used.get(account, 0)
        if room == waiting.insufficient_room:
            return []  # The last check found that none of them fits into this room.
        fitting = []
        for record in list(waiting.records.values()):
            already_charged = self._download_charge(account, record.key)
            growth = self._growth(record)
            if growth == 0 or growth - already_charged <= room:
                room -= growth
                self.dequeue(record.key)
                fitting.append(record)
        waiting.insufficient_room = None if fitting else room
        return fitting

    def _limit_of(self, account: Account, waiting: _WaitingVersions) -> float:
        """Return the limit of an account with waiting versions; infinity if it no longer has one."""
        any_record = next(iter(waiting.records.values()))
        limit_by_account = dict(self._limits(any_record))
        return limit_by_account.get(account, inf)

    def waiting_records(self) -> list[Record]:
        """Return the versions that wait for room."""
        return [record for waiting in self._waiting.values() for record in waiting.records.values()]

    def problems(self) -> list[Problem]:
        """Return one problem for the origins and tokens whose new versions wait for room."""
        full_accounts = self.full_accounts()
        if not full_accounts:
            return []
        first, *others = full_accounts
        account = first.account
        headline = account.name
        if account.is_token:
            headline += f" ({names_text(first.origins)})"
        headline += " reached its quota"
        if others:
            headline += f", as did {names_text([other.account.name for other in others])}"
        needed = sum(self._growth(record) for record in self._waiting[account].records.values())
        artifacts_are = count_text(first.waiting, "artifact is", "artifacts are")
        text = (
            f"{headline}: {bytes_text(first.used)} of {bytes_text(first.limit)} are stored, and "
            f"{artifacts_are} waiting for {bytes_text(needed)} more"
        )
        remedy = f"raise `quota: {{{account.setting}: ...}}` in node.yaml, or remove some of its data"
        if getattr(self._rules.settings.quota, account.setting) is None:
            remedy = f"a token node may fill half of this disk by default: {remedy}"
        return [problem("quota_reached", text, remedy)]

    def full_accounts(self) -> list[FullAccount]:
        """Return the accounts for which versions are waiting."""
        full_accounts = []
        for account, waiting in self._waiting.items():
            if not waiting.records:
                continue
            limit = self._limit_of(account, waiting)
            if limit == inf:
                continue  # The limit was lifted, so the next check releases these versions.
            used = self._used.get(account, 0)
            origins = tuple(dict.fromkeys(key.origin for key in waiting.records))
            full_accounts.append(FullAccount(account, used, int(limit), origins, len(waiting.records)))
        return full_accounts
