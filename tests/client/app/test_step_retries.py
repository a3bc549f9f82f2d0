"""The children of a flow whose dead letter is retried, and values that come after a timeout."""

from collections import defaultdict

import pytest
from app_support import app_of

import corgi

pytestmark = pytest.mark.long


async def retry(app, function):
    await (await app.client()).dead_letters(function.topic, group="workers").retry()


@pytest.mark.parametrize("is_nested", [False, True])
async def test_resubmitted_child_keeps_its_idempotency_keys(virtual_cluster, is_nested):
    app, keys = app_of(virtual_cluster), defaultdict(list)

    @app.job()
    async def pay(employee: int, job: corgi.Context) -> None:
        keys[employee].append(job.idempotency_key("transfer"))
        if employee and len(keys[employee]) < 4:
            raise corgi.FinalError("the bank's answer was lost")

    @app.job()
    async def department(employee: int, job: corgi.Context) -> None:
        await job.call("pay", pay, employee, headers=job.message.headers)

    @app.job()
    async def pay_run(job: corgi.Context) -> None:
        await job.call_all("pay", department if is_nested else pay, range(3))

    await pay_run.submit()
    await app.run(until_idle=True)
    for function in (pay_run, pay):  # the second retry runs the first and the resubmitted child again
        await retry(app, function)
        await app.run(until_idle=True)
    assert [len(keys[employee]) for employee in range(3)] == [1, 4, 4]
    assert [len(set(some)) for some in keys.values()] == [1, 1, 1]
    assert len({some[0] for some in keys.values()}) == 3
