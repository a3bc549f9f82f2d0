"""The simulator's checks of attempts and backoffs reject bad retry tables by name."""

import pytest
from check_support import Scene

from corgi.base.ids import TopicId
from corgi.core.state.queues.retry_table import NO_RETRIES, Try
from corgi.core.state.queues.settled import Settled
from corgi.lab.sim.checks.queue_retries import Delivery, RetryCheck

MESSAGE = Delivery(TopicId(16), 0, "app", 7)


def with_entry(tried: Try) -> Settled:
    return Settled(tries=NO_RETRIES.updated([(MESSAGE.offset, tried)]))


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
    scene = Scene()
    check = RetryCheck(["app"], scene)
    for _ in range(reports):
        check.reported(MESSAGE, 3, 0.9)
    check.applied(MESSAGE.topic, 0, "app", with_entry(Try(500, 2)), with_entry(after))
    assert scene.names == expected


@pytest.mark.parametrize(("at", "expected"), [(3.0, []), (2.9, ["queue-backoff"])])
def test_backoff_is_judged_by_the_request_and_not_by_the_log(at: float, expected: list[str]) -> None:
    scene = Scene(1.0)
    check = RetryCheck(["app"], scene)
    check.reported(MESSAGE, 1, 2.0)
    scene.world.now = at
    check.delivered(MESSAGE, 2, with_entry(Try(1, 1)))
    assert scene.names == expected
