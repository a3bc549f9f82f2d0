"""A process that plays one role for one system: ``client.py ROLE ADAPTER URL QUEUE SECONDS FOLDER``.

It prints each of its figures as a line of JSON.
"""

import asyncio
import inspect
import json
import os
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import uvloop
from benchmarks.job_systems import adapters
from benchmarks.job_systems.tally import Tally

CALLERS = 32
WARM_UP_CALLS = 20

Repeat = Callable[[Callable[[], Any], float, int], list[float]]


def repeat_blocking(function: Callable[[], object], seconds: float, callers: int) -> list[float]:
    """Call a function from several threads for this long, and return the duration of each call."""
    end = time.perf_counter() + seconds

    def caller(_: int) -> list[float]:
        durations: list[float] = []
        while (start := time.perf_counter()) < end or not durations:
            function()
            durations.append(time.perf_counter() - start)
        return durations

    if callers == 1:
        return caller(0)
    with ThreadPoolExecutor(callers) as threads:
        return [duration for durations in threads.map(caller, range(callers)) for duration in durations]


async def repeat_awaited(function: Callable[[], Awaitable[object]], seconds: float, callers: int) -> list[float]:
    """Like ``repeat_blocking``, with tasks."""
    end = time.perf_counter() + seconds
    durations: list[float] = []

    async def caller() -> None:
        while (start := time.perf_counter()) < end or not durations:
            await function()
            durations.append(time.perf_counter() - start)

    await asyncio.gather(*[caller() for _ in range(callers)])
    return durations


def publish(system: Any, repeat: Repeat, seconds: float) -> None:
    """Enqueue one job at a time, and then from many callers."""
    warm_ups = sum(len(repeat(system.enqueue, 0, 1)) for _ in range(WARM_UP_CALLS))
    alone = repeat(system.enqueue, seconds / 3, 1)
    report(enqueue_ms=1000 * statistics.median(alone), alone=warm_ups + len(alone))
    start = time.perf_counter()
    together = len(repeat(system.enqueue, seconds, CALLERS))
    report(enqueue_rate=together / (time.perf_counter() - start), together=together)


def call(system: Any, repeat: Repeat, seconds: float) -> None:
    """Submit one job at a time, and wait for its result."""
    for _ in range(WARM_UP_CALLS):
        repeat(system.call, 0, 1)
    report(result_ms=1000 * statistics.median(repeat(system.call, seconds / 2, 1)))


def report(**figures: float) -> None:
    print(json.dumps(figures), flush=True)


def main(role: str, adapter: str, url: str, queue: str, seconds: str, folder: str) -> None:
    system = getattr(adapters, adapter)(url, queue, Tally(Path(folder)).add)
    loop = uvloop.new_event_loop() if inspect.iscoroutinefunction(system.open) else None

    def finish(result: Any) -> Any:
        return result if loop is None else loop.run_until_complete(result)

    def repeat(function: Callable[[], Any], seconds: float, callers: int) -> list[float]:
        repeater = repeat_blocking if loop is None else repeat_awaited
        return list(finish(repeater(function, seconds, callers)))

    finish(system.open())
    if role == "work":
        finish(system.work())
    else:
        {"publish": publish, "call": call}[role](system, repeat, float(seconds))
    os._exit(0)  # some clients take seconds to close


if __name__ == "__main__":
    main(*sys.argv[1:])
