"""The Celery application of the outage matrix. Each task runs in a new pool process."""

from functools import partial

from celery import Celery, chord, signals
from celery.backends.filesystem import FilesystemBackend
from celery.exceptions import BackendGetMetaError, BackendStoreError
from celery.exceptions import TimeoutError as ResultTimeoutError
from contract_terms import LONG_S
from kombu.exceptions import OperationalError
from outage_steps import BACKEND, FOLDER, IS_SHRUNK, PREFIX, SESSION_S, SLOTS, URL, is_first_run, log, meet_outage
from outage_terms import OVERDUE_S, PUBLISH_S, REQUEST_S, Cell

from corgi.contrib import jobs
from corgi.contrib.celery import backend, publications

ERRORS = OperationalError
WORKER = f"celery -A outage_celery worker -c {SLOTS} -n {PREFIX} --without-mingle --without-gossip --without-heartbeat"
UNTIL_STORED = {"max_retries": 100_000}


class CountingFiles(FilesystemBackend):
    """Sends a chord's body from its last header task, as the Redis backend does."""

    implements_incr = True

    def incr(self, key: bytes) -> int:
        with (FOLDER / key.decode()).open("ab", buffering=0) as counter:
            counter.write(b".")
            return counter.tell()


BACKENDS = {"corgi": f"{URL}/{PREFIX}", "other": f"outage_celery:CountingFiles+file://{FOLDER}", "none": None}
OPTIONS = {"publish_timeout": PUBLISH_S if IS_SHRUNK else LONG_S, "session_timeout": SESSION_S}
app = Celery("outage", broker=f"{URL}/{PREFIX}", backend=BACKENDS[BACKEND])
app.conf.update(
    broker_transport_options=OPTIONS,
    result_backend_transport_options=OPTIONS,
    broker_connection_timeout=REQUEST_S if IS_SHRUNK else LONG_S,
    result_backend_max_sleep_between_retries_ms=500,
    worker_max_tasks_per_child=1,
    worker_prefetch_multiplier=1,
    worker_proc_alive_timeout=LONG_S,
)
if IS_SHRUNK:
    jobs.client_for = partial(jobs.client_for, request_timeout=REQUEST_S)  # Celery has no setting for it
    publications.OVERDUE_S = OVERDUE_S
    backend.FORGET_S = REQUEST_S


@app.task
def step(*_: object) -> None:
    pass


@app.task(bind=True)
def perform(self, name: str) -> None:
    cell = Cell.named(name)
    assert is_first_run(cell), "its retry goes to a queue without workers"
    if cell.earlier_queue is not None:
        step.apply_async(queue=cell.earlier_queue, retry_policy=UNTIL_STORED)
    meet_outage(cell)
    if cell.kind in ("plain", "delayed"):
        step.apply_async((name,), countdown=cell.delay_s or None, **_options(cell))
    elif cell.kind in ("retry", "delayed-retry"):
        raise self.retry(countdown=cell.delay_s, **_options(cell))


@signals.task_postrun.connect
def _log_ending(args: list[str], state: str, retval: object, **_: object) -> None:
    log("ended", Cell.named(args[0]), error="" if state in ("SUCCESS", "RETRY") else repr(retval))


def _options(cell: Cell) -> dict[str, object]:
    return {"queue": cell.queue} | ({} if cell.wait == "exhausted" else {"retry_policy": UNTIL_STORED})


def start(cell: Cell):
    first, following = perform.si(cell.name), step.si(cell.name).set(**_options(cell))
    if cell.kind == "chord":
        return chord([first])(following)
    return (first | following if cell.kind == "chain" else first).delay()


def has_result(result) -> bool:
    return result.successful()


def send(text: str, queue: str, delay_s: float) -> None:
    step.apply_async((text,), queue=queue, countdown=delay_s or None)


READS = {
    "get": (lambda: app.AsyncResult("missing").get(timeout=REQUEST_S), [ResultTimeoutError]),
    "state": (lambda: app.AsyncResult("missing").state, [BackendGetMetaError]),
    "forget": (lambda: app.AsyncResult("missing").forget(), [BackendStoreError]),
}
