"""The Dramatiq application."""

import dramatiq
from contract_task import QUEUE, SENDERS, URL, perform
from contract_terms import ATTEMPTS, SESSION_S, TIMEOUTS
from dramatiq.errors import ConnectionClosed
from dramatiq.results import ResultFailure, ResultMissing, Results

from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker

ERRORS = ConnectionClosed
broker = CorgiBroker(URL, attempts=ATTEMPTS, session_timeout=SESSION_S, **TIMEOUTS)
broker.add_middleware(Results(backend=CorgiBackend(URL, **TIMEOUTS)))
dramatiq.set_broker(broker)
actor = dramatiq.actor(perform, queue_name=QUEUE or "default", store_results=True)


def send(queue: str, name: str, key: str | None = None, priority: int = 0) -> dramatiq.Message:
    options = {"broker_priority": priority} | ({} if key is None else {"corgi_key": key})
    return broker.enqueue(actor.message(name).copy(queue_name=queue, options=options))


SENDERS.append(send)


def outcome(message: dramatiq.Message) -> str | None:
    try:
        return message.get_result()
    except ResultMissing:
        return None
    except ResultFailure:
        return "failed"
