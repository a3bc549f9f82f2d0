"""A request of ``corgi store`` is answered even if its node stops leading while it runs."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from corgi.broker.objects.jobs import Jobs
from corgi.broker.objects.requests import _answer


@pytest.mark.parametrize("branches", [0, 3])
@pytest.mark.parametrize("is_deposed", [False, True])
def test_request_gets_exactly_one_answer(branches, is_deposed) -> None:
    turns, answers, closed = [], [], []
    lead = SimpleNamespace(is_held=True)
    jobs = Jobs(turns.append, lambda: lead.is_held)
    steward = SimpleNamespace(claim=SimpleNamespace(jobs=jobs, group=SimpleNamespace(id=0)))

    def request():
        try:
            yield from jobs.together([jobs.pause() for _ in range(branches)])
            yield from jobs.pause()
        finally:
            closed.append(True)
        return "done"

    _answer(steward, request(), answers.append)
    turns.pop()()
    lead.is_held = not is_deposed
    while turns:
        turns.pop(0)()

    (answer,) = answers
    assert closed == [True]
    if is_deposed:
        assert answer.code == "not-leader"
        assert answer.retryable
    else:
        assert answer == "done"
