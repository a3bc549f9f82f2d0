"""The Taskiq application."""

import asyncio
import functools
import threading

from contract_task import QUEUE, SENDERS, URL, perform_async
from contract_terms import ATTEMPTS, PREFETCH_MAX, SESSION_S, TIMEOUTS
from taskiq import AsyncTaskiqTask
from taskiq.exceptions import SendTaskError

from corgi.contrib.taskiq import CorgiBroker, CorgiResultBackend

ERRORS = SendTaskError
broker = CorgiBroker(
    URL, queues=QUEUE or "default", prefetch=PREFETCH_MAX, attempts=ATTEMPTS, session_timeout=SESSION_S, **TIMEOUTS
)
broker.with_result_backend(CorgiResultBackend(URL, **TIMEOUTS))
task = broker.register_task(perform_async, "perform")
SENDERS.append(lambda _, name: task.kiq(name))


def send(queue: str, name: str, key: str | None = None, priority: int = 0) -> AsyncTaskiqTask:
    labels = {"queue_name": queue, "priority": priority} | ({} if key is None else {"corgi_key": key})
    return wait(task.kicker().with_labels(**labels).kiq(name))


def outcome(sent: AsyncTaskiqTask) -> str | None:
    if not wait(sent.is_ready()):
        return None
    result = wait(sent.get_result())
    return "failed" if result.is_err else result.return_value


def wait(coroutine):
    return asyncio.run_coroutine_threadsafe(coroutine, _loop()).result()


@functools.cache
def _loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop
