"""Flows on three local nodes: waking a parent, 100,000 that wait, long flows, and sagas.

    python benchmarks/flows.py [--only wake,waiting,long,sagas] [--rounds 5] [--scale 1]

Workers run in this process, except for that of the waiting flows. Half of those wait for a value, and half for a child
that nobody runs. --scale multiplies all counts and durations. `peers.py --peers dbos` compares flows with DBOS.
"""

import argparse
import asyncio
import time
from functools import partial
from statistics import median, quantiles

from functions import idle_shares, new_app, running, worker_process
from results import GROUP, PATIENCE_S, Bench, ratio

import corgi
from corgi.lab.bench.target import Target, TargetOptions, target

WAKES = 100
CHILD_FUNCTIONS = 4  # some share their parent's Paxos group and leader, and some do not
WAITING = 100_000
STEPS = 1_000
STEPS_PER_WAIT = 10
SAGAS = 1_000
ACTIONS = 3  # of each saga
SETTLE_S = 10
WAITING_APP = """
import os, time, corgi
app, other = corgi.App("waiting"), corgi.App("absent")
@other.job()
async def child() -> None: ...
async def now() -> float:
    return time.time()
@app.job()
async def flow(number: int, job: corgi.Context) -> tuple[int, float]:
    if number >= 0:
        await (job.call("child", child) if number % 2 else job.wait_for("value", int, timeout="7d"))
    return os.getpid(), await job.step("now", now)
"""


async def now() -> float:
    return time.perf_counter()


async def wake(bench: Bench) -> None:
    app = new_app(bench)

    async def child() -> float:
        await asyncio.sleep(0.05)  # its parent is postponed meanwhile
        return time.perf_counter()

    children = [app.job(f"child{number}")(child) for number in range(CHILD_FUNCTIONS)]

    @app.job()
    async def parent(number: int, job: corgi.Context) -> float:
        ended = await job.call("child", children[number % len(children)])
        return time.perf_counter() - ended

    async with running(lambda stop: app.run(bench.worker, stop=stop)):
        delays = [await (await parent.submit(number)).result(PATIENCE_S) for number in range(bench.scaled(WAKES))]
    p50, p90 = (1000 * quantiles(delays, n=10)[at] for at in (4, 8))
    print(f"from a child's end until its parent continues: p50 {p50:.1f} ms, p90 {p90:.1f} ms")


async def waiting(bench: Bench) -> None:
    app = corgi.App("waiting", connection=corgi.connect(bench.cluster.native))

    @app.job()
    async def flow(number: int) -> tuple[int, float]:
        raise NotImplementedError("only the worker's process runs it")

    count, began = bench.scaled(WAITING), time.perf_counter()
    await flow.submit_batch([(f"customer-1/{number}", number) for number in range(count)])
    async with worker_process(bench, WAITING_APP):
        async with asyncio.timeout(PATIENCE_S):
            while (await bench.caller.queues.stats(flow.topic, group=GROUP)).waiting < count:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        print(f"{count:,} flows have begun to wait in {time.perf_counter() - began:.0f} s")
        await asyncio.sleep(SETTLE_S * bench.scale)
        delays = []
        for _ in range(10):
            submitted = time.time()
            pid, started = await (await flow.submit(-1, key="customer-2")).result(PATIENCE_S)
            delays.append(started - submitted)
        print(f"beside them, another starts within {max(delays) * 1000:.0f} ms; idle: {await idle_shares(bench, pid)}")


async def long(bench: Bench) -> None:
    app = new_app(bench)
    child = app.job("child")(now)

    @app.job()
    async def flow(steps: int, job: corgi.Context) -> None:
        for number in range(1, steps + 1):
            await job.step(f"step{number}", now)
            if not number % STEPS_PER_WAIT:
                await job.call(f"wait{number}", child)

    async def seconds_of(steps: int) -> float:
        began = time.perf_counter()
        await (await flow.submit(steps)).result(PATIENCE_S)
        return time.perf_counter() - began

    steps = bench.scaled(STEPS)
    async with running(lambda stop: app.run(bench.worker, stop=stop)):
        await seconds_of(STEPS_PER_WAIT)
        longs, shorts = await bench.in_turn(partial(seconds_of, steps), partial(seconds_of, steps // 10))
    print(f"{steps:,} steps: {median(longs):.2f} s, a tenth {median(shorts):.2f} s, ratio {ratio(longs, shorts)}")


async def sagas(bench: Bench) -> None:
    app = new_app(bench)

    @app.job()
    async def with_steps(job: corgi.Context) -> None:
        for number in range(ACTIONS):
            await job.step(f"step{number}", now)

    @app.job()
    async def with_saga(job: corgi.Context) -> None:
        async with job.saga() as saga:
            for number in range(ACTIONS):
                await saga.step(f"step{number}", now, undo=now)

    async def seconds_of(flow: corgi.Function[None]) -> float:
        began = time.perf_counter()
        jobs = await asyncio.gather(*[flow.submit() for _ in range(count)])
        await asyncio.gather(*[job.result(PATIENCE_S) for job in jobs])
        return time.perf_counter() - began

    count = bench.scaled(SAGAS)
    async with running(lambda stop: app.run(bench.worker, stop=stop)):
        await asyncio.gather(*[one.request(timeout=PATIENCE_S) for one in (with_saga, with_steps)])
        slow, fast = await bench.in_turn(partial(seconds_of, with_saga), partial(seconds_of, with_steps))
    print(f"{count:,} sagas: {median(slow):.2f} s, as plain steps {median(fast):.2f} s, ratio {ratio(slow, fast)}")


MEASUREMENTS = {"wake": wake, "long": long, "sagas": sagas, "waiting": waiting}


async def main(cluster: Target, names: list[str], rounds: int, scale: float) -> None:
    async with corgi.connect(cluster.native) as caller, corgi.connect(cluster.native) as worker:
        for name in names:
            await MEASUREMENTS[name](Bench(cluster, caller, worker, rounds, scale))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(MEASUREMENTS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1.0)
    arguments = parser.parse_args()
    if unknown := set(arguments.only.split(",")) - set(MEASUREMENTS):
        parser.error(f"--only takes {', '.join(MEASUREMENTS)}, not {', '.join(sorted(unknown))}")
    with target(TargetOptions()) as running_cluster:
        print(running_cluster.describe())
        asyncio.run(main(running_cluster, arguments.only.split(","), arguments.rounds, arguments.scale))
