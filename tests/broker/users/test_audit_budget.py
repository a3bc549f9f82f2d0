"""Frequent actions of applications must not displace the other entries of the audit log."""

import pytest

from corgi.broker.users.audit_budget import ENTRIES_MAX, PERIOD_S, AuditBudget

CANCELLATION = ("cancel-timer", "mail", "partition=0")


def test_cancellations_beyond_the_budget_leave_one_entry() -> None:
    budget = AuditBudget()
    entries = [budget.admit("shop", CANCELLATION, 0) for _ in range(ENTRIES_MAX + 3)]
    assert [entry and entry[0] for entry in entries[ENTRIES_MAX - 1 :]] == ["cancel-timer", "cancel-timers", None, None]
    assert budget.admit("shop", ("cancel-job", "g", ""), 0) is not None
    assert budget.admit("operator", CANCELLATION, 0) == CANCELLATION
    assert budget.admit("shop", CANCELLATION, PERIOD_S) == CANCELLATION


@pytest.mark.parametrize("action", ["reopen-messages", "purge-messages"])
def test_each_settlement_action_has_a_budget_of_its_own(action: str) -> None:
    budget = AuditBudget()
    entries = [budget.admit("shop", (action, "g", "offsets=1"), 0) for _ in range(ENTRIES_MAX + 2)]
    assert entries[ENTRIES_MAX:] == [(action, "g", "more than 100 in an hour; the others are not recorded"), None]
    assert budget.admit("shop", CANCELLATION, 0) == CANCELLATION
