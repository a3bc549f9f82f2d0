"""How long a running suspect keeps others from starting."""

import pytest

from corgi.client.core.isolation import Deadlines, Isolation


@pytest.mark.parametrize(
    ("now", "waits", "expected"), [(19, 1, False), (20, 1, True), (20, 0, False), (99, 0, False), (100, 0, True)]
)
def test_awaited_job_starts_before_the_others(now, waits, expected):
    isolation = Isolation()
    assert isolation.enter("parent", list, 0, Deadlines(for_awaited=20, for_others=100), alone=True)
    for _ in range(waits + 1):
        isolation.begin_wait(b"token")
    isolation.end_wait(b"token")
    assert isolation.enter("child", list, now, Deadlines(200, 200), alone=False, token=b"token") == expected
