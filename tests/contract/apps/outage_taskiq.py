"""The Taskiq application of the outage matrix."""

import asyncio
import functools
import threading

from outage_steps import BACKEND, PREFIX, SESSION_S, SLOTS, TIMEOUTS, URL, is_first_run, log, meet_outage_async
from outage_terms import Cell
from taskiq import AsyncTaskiqTask, SimpleRetryMiddleware, TaskiqMessage, TaskiqMiddleware, TaskiqResult
from taskiq.brokers.inmemory_broker import InmemoryResultBackend
from taskiq.exceptions import NoResultError, ResultGetError, SendTaskError

from corgi.contrib.taskiq import CorgiBroker, CorgiResultBackend

ERRORS = SendTaskError
WORKER = f"taskiq worker outage_taskiq:broker --workers 1 --max-async-tasks {SLOTS}"


class Endings(TaskiqMiddleware):
    def post_execute(self, message: TaskiqMessage, result: TaskiqResult) -> None:
        has_failed = result.is_err and not isinstance(result.error, NoResultError)
        if message.task_name == "perform":
            log("ended", Cell.named(message.args[0]), error=repr(result.error) if has_failed else "")


broker = CorgiBroker(URL, prefix=PREFIX, session_timeout=SESSION_S, **TIMEOUTS)
broker.add_middlewares(Endings(), SimpleRetryMiddleware())
if BACKEND == "corgi":
    broker.with_result_backend(CorgiResultBackend(URL, prefix=PREFIX, **TIMEOUTS))
elif BACKEND == "other":
    broker.with_result_backend(InmemoryResultBackend())


@broker.task(task_name="step")
async def step(text: str) -> None:
    pass


@broker.task(task_name="perform", retry_on_error=True)
async def perform(name: str) -> None:
    cell = Cell.named(name)
    if not is_first_run(cell):
        return
    if cell.earlier_queue is not None:
        await _send("earlier", cell.earlier_queue, 0)
    await meet_outage_async(cell)
    if cell.kind in ("plain", "delayed"):
        await _send(name, cell.queue, cell.delay_s)
    elif cell.kind in ("retry", "delayed-retry"):
        raise ConnectionError


def start(cell: Cell) -> AsyncTaskiqTask:
    """A retry inherits the labels, and so the delay."""
    return _wait(perform.kicker().with_labels(delay=cell.delay_s).kiq(cell.name))


def has_result(sent: AsyncTaskiqTask) -> bool:
    return not _wait(sent.get_result()).is_err if _wait(sent.is_ready()) else False


def send(text: str, queue: str, delay_s: float) -> None:
    _wait(_send(text, queue, delay_s))


async def _send(text: str, queue: str, delay_s: float) -> None:
    await step.kicker().with_labels(queue_name=queue, delay=delay_s).kiq(text)


def _wait(coroutine):
    return asyncio.run_coroutine_threadsafe(coroutine, _loop()).result()


@functools.cache
def _loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


READS = {"state": (lambda: _wait(broker.result_backend.is_result_ready("missing")), [ResultGetError])}
