"""The simulator's checks of attempts and backoffs reject bad retry tables by name."""

from __future__ import annotations

import pytest

from corgi.base.ids import TopicId
from corgi.sim.checks.queue_retries import SKEW_MS, Delivery, RetryCheck
from corgi.sim.world import WALL_AT_ZERO_MS
from corgi.state.retry_table import NO_RETRIES, Try
from corgi.state.settled import Settled

MESSAGE = Delivery(TopicId(16), 0, "app", 7)


def with_entry(tried: Try) -> Settled:
    return Settled(tries=NO_RETRIES.updated([(MESSAGE.offset, tried)]))


def checking(found: list[str]) -> RetryCheck:
    return RetryCheck(["app"], lambda name, _: found.append(name), lambda name, _: found.append(name))


@pytest.mark.parametrize(
    ("after", "reports", "expected"),
    [
        (Try(900, 3), 1, []),
        (Try(0, 3), 0, []),  # its worker died
        (Try(900, 3), 0, ["queue-attempts"]),
        (Try(900, 1), 1, ["queue-attempts"]),
        (Try(100, 2), 1, ["queue-backoff"]),
    ],
)
def test_an_entry_changes_only_with_a_new_failure(after: Try, reports: int, expected: list[str]) -> None:
    found: list[str] = []
    check = checking(found)
    for _ in range(reports):
        check.reported(MESSAGE)
    check.applied(MESSAGE.topic, 0, "app", with_entry(Try(500, 2)), with_entry(after))
    assert found == expected


@pytest.mark.parametrize(("early_ms", "expected"), [(SKEW_MS, []), (SKEW_MS + 1, ["queue-backoff"])])
def test_a_message_is_not_delivered_during_its_backoff(early_ms: int, expected: list[str]) -> None:
    found: list[str] = []
    checking(found).delivered(MESSAGE, 2, with_entry(Try(WALL_AT_ZERO_MS + 5_000 + early_ms, 1)), 5.0)
    assert found == expected
