"""Small flows whose branches are threads."""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from ledger import note
from travel import race

import corgi

app = corgi.App("branches")


@app.job()
def supplier(name: str) -> str:
    note("supplier", name)
    return name


@app.job(attempts=2, backoff="100ms")
def pay_or_cancel(number: int, job: corgi.Context) -> str:
    note("run", job.id)
    return race(
        job, "decision", **{name: partial(job.sync.wait_for, name, str, timeout="1d") for name in ("pay", "cancel")}
    )


@app.job(attempts=2, backoff="100ms")
def call_or_timeout(number: int, job: corgi.Context) -> str:
    """Race a child, whose queue is paused, against a sleep."""
    return race(
        job,
        "first",
        call=partial(job.sync.call, "call", supplier, "paused", key="paused"),
        late=partial(job.sync.sleep, "late", "1s"),
    )


@app.job(attempts=2, backoff="100ms")
def mapped(number: int, job: corgi.Context) -> int:
    with ThreadPoolExecutor(3) as pool:
        return len(list(pool.map(lambda n: job.sync.call(f"leg-{n}", supplier, f"{number}-{n}"), range(7))))


@app.job(attempts=2, backoff="100ms")
def saga(number: int, job: corgi.Context) -> str:
    """Compensate after any failure of a branch."""
    with ThreadPoolExecutor() as pool:
        holds = [pool.submit(job.sync.call, name, supplier, name) for name in ("flight", "hotel")]
    failures = [repr(hold.exception()) for hold in holds if hold.exception()]
    if failures:
        job.sync.step("compensate", note, "compensate", number, failures)
    return "compensated" if failures else "booked"


@app.job(attempts=2, backoff="100ms")
def guarded(number: int, job: corgi.Context) -> str:
    """Catch every ordinary exception around a wait in a thread."""
    try:
        with ThreadPoolExecutor() as pool:
            pool.submit(job.sync.sleep, "nap", "1s").result()
    except Exception as error:  # noqa: BLE001 - as applications do
        note("caught", number, repr(error))
        return "failed"
    return "slept"


@app.job(attempts=2, backoff="100ms")
def step_beside_wait(number: int, job: corgi.Context) -> str:
    def charge() -> None:
        note("charge", number)
        time.sleep(0.5)

    with ThreadPoolExecutor() as pool:
        futures = [pool.submit(job.sync.sleep, "nap", "1s"), pool.submit(job.sync.step, "charge", charge)]
    return str([future.result() for future in futures])


@app.job(attempts=2, backoff="100ms")
def step_in_finally(number: int, job: corgi.Context) -> str:
    try:
        job.sync.sleep("nap", "1s")
        note("awake", number)
    finally:
        job.sync.step("unlock", note, "unlock", number)
    return "done"


def slowly(event: str, name: str) -> None:
    note(event, name)
    time.sleep(2)


def purchase(name: str, job: corgi.Context) -> None:
    try:
        job.sync.step("charge", slowly, "charge", name)
        job.sync.step("ticket", slowly, "ticket", name)
    except Exception:  # noqa: BLE001 - as applications do
        job.sync.step("refund", note, "refund", name)


charge_slowly = app.job("charge_slowly")(purchase)
outlast_timeout = app.job("outlast_timeout", timeout="1s", backoff="3s")(purchase)


@app.job(attempts=2, backoff="100ms")
def raise_for_branch(name: str, job: corgi.Context) -> None:
    with ThreadPoolExecutor() as pool:
        hold = pool.submit(job.sync.call, "hotel", supplier, name)
    if hold.exception():
        raise corgi.FinalError("no hotel")
