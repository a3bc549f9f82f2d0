"""The Dramatiq application of the outage matrix."""

import dramatiq
from dramatiq.errors import ConnectionClosed
from dramatiq.results import ResultMissing, Results
from dramatiq.results.backends import StubBackend
from outage_steps import BACKEND, PREFIX, SESSION_S, SLOTS, TIMEOUTS, URL, is_first_run, log, meet_outage
from outage_terms import Cell

from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker

ERRORS = ConnectionClosed
WORKER = f"dramatiq outage_dramatiq --processes 1 --threads {SLOTS} --queues default"
WAIT_MS = 100


class Endings(dramatiq.Middleware):
    """Logs the end of a task's first run, after its retry, its result and its next step."""

    def before_ack(self, broker: dramatiq.Broker, message: dramatiq.MessageProxy) -> None:
        if message.actor_name == "perform":
            log("ended", Cell.named(message.args[0]), error="")

    def before_nack(self, broker: dramatiq.Broker, message: dramatiq.MessageProxy) -> None:
        log("ended", Cell.named(message.args[0]), error="it was dead-lettered")


broker = CorgiBroker(URL, prefix=PREFIX, session_timeout=SESSION_S, **TIMEOUTS)
broker.add_middleware(Endings())
results = CorgiBackend(URL, prefix=PREFIX, **TIMEOUTS) if BACKEND == "corgi" else StubBackend()
if BACKEND != "none":
    broker.add_middleware(Results(backend=results, store_results=True))
dramatiq.set_broker(broker)


@dramatiq.actor
def step(*_: object) -> None:
    pass


@dramatiq.actor
def perform(name: str) -> None:
    cell = Cell.named(name)
    if not is_first_run(cell):
        return
    if cell.earlier_queue is not None:
        send("earlier", cell.earlier_queue, 0)
    meet_outage(cell)
    if cell.kind in ("plain", "delayed"):
        send(name, cell.queue, cell.delay_s)
    elif cell.kind in ("retry", "delayed-retry"):
        raise dramatiq.Retry(delay=int(cell.delay_s * 1000))


def start(cell: Cell) -> dramatiq.Message:
    first = perform.message(cell.name)
    if cell.kind != "chain":
        return broker.enqueue(first)
    return (first | step.message(cell.name).copy(queue_name=cell.queue)).run()


def has_result(message: dramatiq.Message) -> bool:
    try:
        message.get_result(backend=results)
    except ResultMissing:
        return False
    return True


def send(text: str, queue: str, delay_s: float) -> None:
    broker.enqueue(step.message(text).copy(queue_name=queue), delay=int(delay_s * 1000))


READS = {
    "state": (lambda: step.message().get_result(backend=results), [ConnectionClosed]),
    "get": (
        lambda: step.message().get_result(backend=results, block=True, timeout=WAIT_MS),
        [ConnectionClosed, dramatiq.results.ResultTimeout],
    ),
    "join": (lambda: broker.join("default", timeout=WAIT_MS), [ConnectionClosed, dramatiq.QueueJoinTimeout]),
}
