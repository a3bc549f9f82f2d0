"""A request of ``corgi store`` is answered even if its node stops leading while it runs."""

from types import SimpleNamespace

import pytest

from corgi.broker.objects.jobs import Jobs
from corgi.broker.service.driver import CoroutineDriver
from corgi.broker.service.scopes import Scopes


@pytest.mark.parametrize("branches", [0, 3])
@pytest.mark.parametrize("is_deposed", [False, True])
def test_request_gets_an_answer(branches, is_deposed) -> None:
    turns = []
    closed = []
    host = SimpleNamespace(later=turns.append, is_leading=True)
    host.driver = CoroutineDriver(host.later, Scopes(host))
    jobs = Jobs(host, lambda: host.is_leading)

    async def branch():
        await jobs.pause()

    async def request():
        try:
            await jobs.together([branch] * branches)
            await jobs.pause()
        finally:
            closed.append(True)
        return "done"

    answer = jobs.start(request)
    turns.pop()()
    host.is_leading = not is_deposed
    while turns:
        turns.pop(0)()

    assert closed == [True]
    assert not host.driver.unfinished
    if is_deposed:
        assert answer.error.code == "not-leader"
    else:
        assert answer.result() == "done"
