"""Running the copy of batches into chunks (``chunk_pass``) in a coroutine."""

from collections.abc import Awaitable, Callable, Sequence

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.broker.service.futures import Future
from corgi.broker.topics.chunk_pass import Steps

type Values = list[Buffer | CorgiError]
type ReadMany = Callable[[GroupId, Sequence[Slot], Callable[[Values], None]], None]


async def run_copying(
    steps: Steps, group: GroupId, read_many: ReadMany, next_step: Callable[[], Awaitable[None]]
) -> None:
    """Take the steps of ``copy_runs``, each after ``next_step``, and read the values that they ask for."""
    values: Values | None = None
    while True:
        await next_step()
        try:
            slots = next(steps) if values is None else steps.send(values)
        except StopIteration:
            return
        values = None
        if slots is not None:
            read: Future[Values] = Future()
            read_many(group, slots, read.resolve)
            values = await read
