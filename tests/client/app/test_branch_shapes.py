"""What a flow's branches wait for. This reads asyncio's private state, so it must hold on every supported Python."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import pytest

from corgi.client.flows.replay.branches import Branches, Watched, watch_tasks
from corgi.client.flows.replay.shapes import Shape, is_unretrieved, shape_of, work_of_thread


async def alone(park):
    await park()


async def task(park):
    await asyncio.create_task(park())


async def nested_gather(park):
    await asyncio.gather(asyncio.gather(park(), asyncio.sleep(0)), park())


async def wait(park):
    await asyncio.wait([asyncio.create_task(park())])


async def task_group(park):
    async with asyncio.TaskGroup() as group:
        group.create_task(park())


async def timeout_without_a_limit(park):
    async with asyncio.timeout(None):
        await park()


async def timeout(park):
    async with asyncio.timeout(100):
        await asyncio.gather(park())


async def wrapped_timeout(park):
    @asynccontextmanager
    async def deadline():
        async with asyncio.timeout(100):
            yield

    async with deadline():
        await park()


async def stacked_timeout(park):
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.timeout(100))
        await park()


async def semaphore(park):
    async def limited():
        async with limit:
            await park()

    limit = asyncio.Semaphore()
    await asyncio.gather(limited(), limited())


async def cancel_scope(park):
    with anyio.fail_after(100):
        await park()


async def wait_with_a_timeout(park):
    await asyncio.wait([asyncio.create_task(park())], timeout=100)


async def timeout_around_a_wait(park):
    async with asyncio.timeout(100):
        await wait(park)


async def gather_with_a_future(park):
    await asyncio.gather(park(), asyncio.Future())


async def background_task(park):
    _ = asyncio.create_task(asyncio.Event().wait())  # noqa: RUF006
    await park()


SHAPES = {
    Shape.PARKED: (alone, task, nested_gather, wait, task_group, timeout_without_a_limit),
    Shape.TIMED: (timeout, wrapped_timeout, stacked_timeout),
    Shape.LOCKED: (semaphore,),
    Shape.BUSY: (cancel_scope, wait_with_a_timeout, timeout_around_a_wait, gather_with_a_future, background_task),
}


@pytest.mark.parametrize("factory", [None, asyncio.eager_task_factory])
@pytest.mark.parametrize(("function", "shape"), [(one, shape) for shape, some in SHAPES.items() for one in some])
async def test_shape_says_what_can_continue_a_function(function, shape, factory):
    branches, loop = Branches(), asyncio.get_running_loop()

    async def park():
        branches.current().is_parked = True
        await loop.create_future()

    async def attempt():
        branches.root.task = asyncio.current_task()
        await Watched(branches.root, function(park))

    loop.set_task_factory(factory)
    watch_tasks(loop)
    running = asyncio.create_task(attempt())
    for _ in range(10):
        await asyncio.sleep(0)
    found, tasks = shape_of(branches), [running, *branches.tasks]
    for one in tasks:
        one.cancel()
    await asyncio.wait(tasks)
    assert (found, branches.live) == (shape, {})


async def test_exception_of_a_task_is_unretrieved_until_code_asks_for_it():
    failed = asyncio.create_task(asyncio.wait([]))
    await asyncio.wait([failed])
    assert is_unretrieved(failed)
    failed.exception()
    assert not is_unretrieved(failed)


def test_each_piece_of_a_pools_work_is_a_branch_of_its_own():
    with ThreadPoolExecutor(1) as pool:
        (first, is_alive), (second, _) = [pool.submit(work_of_thread).result() for _ in range(2)]
        assert first is not second
        assert not is_alive()
