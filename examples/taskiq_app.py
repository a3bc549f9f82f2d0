"""Taskiq on Corgi.

Start `corgi dev`. In this folder, run `taskiq worker taskiq_app:broker`, and then `python taskiq_app.py`.
"""

import asyncio

from taskiq import SimpleRetryMiddleware

from corgi.contrib.taskiq import CorgiBroker, CorgiResultBackend

# The cluster in CORGI_CLUSTER, or that of corgi dev.
broker = CorgiBroker().with_result_backend(CorgiResultBackend()).with_middlewares(SimpleRetryMiddleware(2))


@broker.task(task_name="divide", retry_on_error=True)
async def divide(a: int, b: int) -> float:
    return a / b


async def main() -> None:
    await broker.startup()
    task = await divide.kicker().with_labels(delay=0.1, priority=5).kiq(6, 3)
    print((await task.wait_result(timeout=60)).return_value)
    await broker.shutdown()


if __name__ == "__main__":
    asyncio.run(main())
