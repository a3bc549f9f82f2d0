"""The caller of the ``workloads``, in its own process: ``python -m benchmarks.flow_systems.caller URL SECONDS``.

It prints the figures of each workload as JSON. A URL that begins with "http" is that of Restate's ingress.
"""

import json
import os
import sys
from collections.abc import Awaitable, Callable
from functools import partial

import uvloop
from benchmarks.flow_systems.client import p50_ms_of, rate_of
from benchmarks.flow_systems.workloads import WORKLOADS

TIMED_FLOWS = 20
Figures = dict[str, dict[str, float]]


async def measure(run: Callable[[str, int], Awaitable[int]], seconds: float) -> Figures:
    figures: Figures = {}
    for name, workload in WORKLOADS.items():
        flow = partial(run, name)
        await flow(0)
        await rate_of(flow, workload.callers, seconds / 3, workload.added)
        rate = await rate_of(flow, workload.callers, seconds, workload.added)
        figures[name] = {"flows_per_s": rate, "p50_ms": await p50_ms_of(flow, TIMED_FLOWS)}
    return figures


async def on_corgi(url: str, seconds: float) -> Figures:
    os.environ["CORGI_CLUSTER"] = url
    from benchmarks.flow_systems import corgi_flows

    async def run(name: str, number: int) -> int:
        result: int = await (await getattr(corgi_flows, name).submit(number)).result()
        return result

    return await measure(run, seconds)


async def on_restate(url: str, seconds: float) -> Figures:
    import aiohttp

    async with aiohttp.ClientSession(url, raise_for_status=True) as session:

        async def run(name: str, number: int) -> int:
            async with session.post(f"/flows/{name}", json=number) as response:
                return int(await response.json())

        return await measure(run, seconds)


if __name__ == "__main__":
    address, duration = sys.argv[1:]
    call = on_restate if address.startswith("http") else on_corgi
    print(json.dumps(uvloop.run(call(address, float(duration)))), flush=True)
