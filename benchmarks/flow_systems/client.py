"""One turn of one system, in a process of its own: ``python -m benchmarks.flow_systems.client SYSTEM URL SECONDS``.

The same process starts the flows, runs them and awaits their results. It prints the figures as JSON.

DBOS runs a workflow where it is called, which is faster than through one of its queues. Its rate is the best of
coroutines and of threads, at several concurrencies, with a connection for each. Its time is that of the faster form.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from statistics import median

import corgi

TIMED_FLOWS = 100
CORGI_CALLERS = 256
DBOS_CALLERS = (2, 8, 32)
Flow = Callable[[int], Awaitable[int]]


async def rate_of(flow: Flow, callers: int, seconds: float, added: int = 3) -> float:
    async def call() -> int:
        count = 0
        while time.perf_counter() < began + seconds:
            assert await flow(count) == count + added
            count += 1
        return count

    began = time.perf_counter()
    return sum(await asyncio.gather(*[call() for _ in range(callers)])) / (time.perf_counter() - began)


async def p50_ms_of(flow: Flow, count: int = TIMED_FLOWS) -> float:
    times = []
    for number in range(count):
        began = time.perf_counter()
        await flow(number)
        times.append(time.perf_counter() - began)
    return median(times) * 1000


async def increment(number: int) -> int:
    return number + 1


async def on_corgi(url: str, seconds: float) -> dict[str, float]:
    app = corgi.App("flows" + os.urandom(4).hex(), concurrency=CORGI_CALLERS)

    @app.job()
    async def three_steps(number: int, job: corgi.Context) -> int:
        for name in "abc":
            number = await job.step(name, increment, number)
        return number

    async def flow(number: int) -> int:
        return await (await three_steps.submit(number)).result()

    async with corgi.connect(url) as mq:
        stop = asyncio.Event()
        worker = asyncio.create_task(app.run(mq, stop=stop))
        await asyncio.sleep(0)
        await rate_of(flow, CORGI_CALLERS, seconds / 2)
        figures = {"flows_per_s": await rate_of(flow, CORGI_CALLERS, seconds), "p50_ms": await p50_ms_of(flow)}
        stop.set()
        await worker
    return figures


async def on_dbos(url: str, seconds: float) -> dict[str, float]:
    from dbos import DBOS

    DBOS(config={"name": "flows", "system_database_url": url, "sys_db_pool_size": 40, "log_level": "ERROR"})
    asynchronous_step = DBOS.step()(increment)

    @DBOS.step()
    def plain_step(number: int) -> int:
        return number + 1

    @DBOS.workflow()
    async def asynchronous(number: int) -> int:
        return await asynchronous_step(await asynchronous_step(await asynchronous_step(number)))

    @DBOS.workflow()
    def plain(number: int) -> int:
        return plain_step(plain_step(plain_step(number)))

    DBOS.launch()
    with ThreadPoolExecutor(max(DBOS_CALLERS)) as pool:
        forms: list[Flow] = [asynchronous, lambda number: asyncio.wrap_future(pool.submit(plain, number))]
        await rate_of(forms[1], max(DBOS_CALLERS), seconds / 2)
        rates = [await rate_of(flow, callers, seconds) for flow in forms for callers in DBOS_CALLERS]
        return {"flows_per_s": max(rates), "p50_ms": min([await p50_ms_of(flow) for flow in forms])}


if __name__ == "__main__":
    system, address, duration = sys.argv[1:]
    print(json.dumps(asyncio.run((on_dbos if system == "dbos" else on_corgi)(address, float(duration)))), flush=True)
