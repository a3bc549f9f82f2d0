"""The ``workloads`` as a service of Restate, for an ASGI server."""

import restate
from benchmarks.flow_systems.workloads import CHAIN_STEPS, FAN_CHILDREN, increment

service = restate.Service("flows")


async def _steps(context: restate.Context, count: int, number: int) -> int:
    for name in range(count):
        number = await context.run_typed(str(name), increment, number=number)
    return number


@service.handler()
async def leaf(_: restate.Context, number: int) -> int:
    return number + 1


@service.handler()
async def single(_: restate.Context, number: int) -> int:
    return number


@service.handler()
async def three(context: restate.Context, number: int) -> int:
    return await _steps(context, 3, number)


@service.handler()
async def chain(context: restate.Context, number: int) -> int:
    return await _steps(context, CHAIN_STEPS, number)


@service.handler()
async def child(context: restate.Context, number: int) -> int:
    number = await context.run_typed("before", increment, number=number)
    number = await context.service_call(leaf, number)
    return await context.run_typed("after", increment, number=number)


@service.handler()
async def fan(context: restate.Context, number: int) -> int:
    calls = [context.service_call(leaf, 0) for _ in range(FAN_CHILDREN)]
    return number + sum([await call for call in calls])


app = restate.app([service])
