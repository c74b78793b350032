"""Daily and monthly send budgets."""

from datetime import date

import pytest

from ringgossip.config.settings import Budget
from ringgossip.protocol.core import BudgetUsed, PersistSpent
from ringgossip.protocol.upload.budget import Account, left, roll_over, spend


def day(text: str) -> int:
    return (date.fromisoformat(text) - date(1970, 1, 1)).days


def test_daily_and_monthly_budgets_are_counted_separately() -> None:
    budget = Budget(send_bytes_per_day=100, send_bytes_per_month=250)
    spent = BudgetUsed()
    rests = []
    for text in ("2026-01-29", "2026-01-30", "2026-01-31", "2026-02-01"):
        rests.append(left(budget, spent, day(text)))
        spent = spend(spent, min(100, left(budget, spent, day(text)) or 0), day(text))
    assert rests == [100, 100, 50, 100]
    assert left(budget, spent, day("2026-02-01")) == 0
    assert spent == BudgetUsed(day("2026-02-01"), 100, 100)


def test_no_budget_means_unlimited() -> None:
    assert left(Budget(), BudgetUsed(5, 10**15, 10**15), 5) is None


def test_remaining_budget_is_never_negative() -> None:
    assert left(Budget(send_bytes_per_day=10), spend(BudgetUsed(), 25, 100), 100) == 0


def test_clock_going_back_does_not_refund_budget() -> None:
    spent = spend(BudgetUsed(), 80, day("2026-03-02"))
    assert roll_over(spent, day("2026-02-27")) is spent
    assert left(Budget(send_bytes_per_day=100), spent, day("2026-02-27")) == 20


def test_the_same_month_of_another_year_is_another_month() -> None:
    spent = spend(BudgetUsed(), 80, day("2026-03-02"))
    assert left(Budget(send_bytes_per_month=100), spent, day("2027-03-02")) == 100


@pytest.mark.parametrize("wild", [-(10**12), 10**12])
def test_out_of_range_day_is_tolerated(wild: int) -> None:
    assert spend(BudgetUsed(), 5, wild).today == 5


def test_spending_is_persisted_often_for_a_small_budget() -> None:
    account = Account(Budget(send_bytes_per_day=6400), BudgetUsed())
    account.day_changed(100)
    written = [account.take(60), account.take(60), account.take(60)]
    assert written == [[], [PersistSpent(BudgetUsed(100, 120, 120))], []]


def test_budget_resets_again_after_clock_was_far_ahead() -> None:
    account = Account(Budget(send_bytes_per_day=100), BudgetUsed())
    account.day_changed(50_000)
    account.take(100)
    assert account.day_changed(20_000) == [PersistSpent(BudgetUsed(20_000, 100, 100))]
    assert account.left() == 0, "what has left counts on"
    account.day_changed(19_999)
    assert account.left() == 0, "a clock that steps over midnight gives nothing back"
    account.day_changed(20_001)
    assert account.left() == 100
