"""A Dramatiq application with default settings and results, for the matrix of controls."""

import dramatiq
from contract_task import QUEUE, URL, FlakyError, backoff_s, perform
from contract_terms import TIMEOUTS
from dramatiq.errors import ConnectionClosed
from dramatiq.results import ResultFailure, ResultMissing, Results

from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker

ERRORS = ConnectionClosed
broker = CorgiBroker(URL, **TIMEOUTS)
broker.add_middleware(Results(backend=CorgiBackend(URL, **TIMEOUTS)))
dramatiq.set_broker(broker)


@dramatiq.actor(queue_name=QUEUE or "default", store_results=True)
def task(name: str) -> str:
    try:
        return perform(name)
    except FlakyError:
        raise dramatiq.Retry(delay=1000 * backoff_s(name)) from None


def send(queue: str, name: str, delay_s: int = 0) -> dramatiq.Message:
    return broker.enqueue(task.message(name).copy(queue_name=queue), delay=1000 * delay_s)


def identity(message: dramatiq.Message) -> tuple[str, str]:
    return message.message_id, message.actor_name


def outcome(message: dramatiq.Message) -> str | None:
    try:
        return message.get_result()
    except ResultMissing:
        return None
    except ResultFailure as failure:
        return f"ResultFailure {failure.orig_exc_type} {failure.orig_exc_msg}"
