"""The ``workloads`` as an app for ``corgi worker``."""

from benchmarks.flow_systems.workloads import CHAIN_STEPS, FAN_CHILDREN, increment

import corgi

app = corgi.App("flows")
leaf = app.job(name="leaf")(increment)


async def _steps(job: corgi.Context, count: int, number: int) -> int:
    for name in range(count):
        number = await job.step(str(name), increment, number)
    return number


@app.job()
async def single(number: int) -> int:
    return number


@app.job()
async def three(number: int, job: corgi.Context) -> int:
    return await _steps(job, 3, number)


@app.job()
async def chain(number: int, job: corgi.Context) -> int:
    return await _steps(job, CHAIN_STEPS, number)


@app.job()
async def child(number: int, job: corgi.Context) -> int:
    number = await job.step("before", increment, number)
    number = await job.call("call", leaf, number)
    return await job.step("after", increment, number)


@app.job()
async def fan(number: int, job: corgi.Context) -> int:
    return number + sum(await job.call_all("all", leaf, [0] * FAN_CHILDREN))
