"""Ordinary Django and plain Python in flows. Each line shows an outcome, and the right one."""

import decimal
from dataclasses import dataclass

from rig import running

import corgi

if __name__ == "__main__":
    context = running()
    rig = context.__enter__()

import lab
from django.db import IntegrityError, connection, transaction
from django.utils import timezone, translation

app = corgi.App("corners", outbox=lab.app.outbox, concurrency=4)
RIGHT = {}


def scene(right: object, **options: object):
    def declare(function):
        function.__annotations__ = {"job": corgi.Context, "return": str}
        declared = app.job(**{"attempts": 2, "backoff": "100ms"} | options)(function)
        RIGHT[declared] = right
        return declared

    return declare


def count(kind: str) -> int:
    return lab.Entry.objects.filter(kind=kind).count()


def fail() -> None:
    raise ValueError("no")


@dataclass
class Rack:
    tubes: list[int]


@scene("a refusal")
def changed_argument(job):
    rack = Rack([1])
    job.sync.step("add", lambda rack: rack.tubes.append(2), rack, returns=None)
    first = job.sync.step("first", lambda: str(rack.tubes), returns=str)
    job.sync.sleep("wait", "1s")
    return f"{first} {rack.tubes}"


@scene("a refusal")
def saved_model(job):
    entry = lab.Entry(kind="model")
    job.sync.step("save", lambda entry: entry.save(), entry, returns=None)
    first = job.sync.step("first", lambda: str(entry.pk), returns=str)
    job.sync.sleep("wait", "1s")
    return f"{first} {entry.pk}"


@scene("Asia/Tokyo de 3")
def context_in_branch(job):
    def look() -> str:
        return f"{timezone.get_current_timezone_name()} {translation.get_language()} {decimal.getcontext().prec}"

    with timezone.override("Asia/Tokyo"), translation.override("de"), decimal.localcontext(prec=3):
        return job.sync.gather(lambda: job.sync.step("look", look, timeout="10s"))[0]


@scene("UTC 28", attempts=9, backoff_max="100ms")
def context_of_next_job(job):
    seen = f"{timezone.get_current_timezone_name()} {decimal.getcontext().prec}"
    timezone.activate("Asia/Tokyo")
    decimal.getcontext().prec = 2
    if job.attempt < 8:
        raise ValueError("again")
    return seen


@scene("1 row, 1 handler")
def failing_commit_handler(job):
    def work(_connection) -> int:
        transaction.on_commit(lambda: (lab.note("handler", ""), fail()))
        return lab.note("handled", "")

    try:
        job.sync.transaction("write", "default", work)
    except ValueError:
        return f"the flow saw a failure, with {count('handled')} row"
    return f"{count('handled')} row, {count('handler')} handler"


@scene("a failure")
def swallowed_database_error(job):
    def work(_connection) -> int:
        key = lab.note("swallowed", "")
        try:
            lab.Entry.objects.create(pk=key)
        except IntegrityError:
            return key

    job.sync.transaction("write", "default", work)
    return f"succeeded with {count('swallowed')} rows"


@scene("a failure, or 0 rows")
def set_rollback(job):
    def work(_connection) -> None:
        lab.note("rollback", "")
        transaction.set_rollback(True)

    job.sync.transaction("write", "default", work)
    return f"{count('rollback')} rows"


@scene("a refusal, or 1 row")
def atomic_around_wait(job):
    with transaction.atomic():
        job.sync.transaction("write", "default", lab.record, "around", "")
        job.sync.sleep("wait", "1s")
    return f"{count('around')} row"


@scene("a few")
def connections_of_branches(job):
    for n in range(8):
        job.sync.gather(*(lambda m=m, n=n: job.sync.step(f"{n}.{m}", count, "none") for m in range(5)))
        job.sync.step(f"timed {n}", count, "none", timeout="10s")
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'")
        return str(cursor.fetchone()[0])


@scene("equal lists")
def changed_value(job):
    tubes = job.sync.step("load", lambda: [1, 2, 3], returns=list[int])
    tubes.pop()
    first = job.sync.step("first", lambda: str(tubes), returns=str)
    job.sync.sleep("wait", "1s")
    return f"{first} {tubes}"


@scene("a refusal, or 1 row")
def generator_step(job):
    def work():
        yield lab.note("lazy", "")

    job.sync.step("lazy", work, returns=None)
    return f"{count('lazy')} row"


@scene("a refusal, or 1 row")
def coroutine_step(job):
    async def work() -> None:
        await lab.Entry.objects.acreate(kind="coroutine")

    job.sync.step("async", work)
    return f"{count('coroutine')} row"


if __name__ == "__main__":
    try:
        lab.create_tables()
        rig.worker(app="corners:app")
        for function, job in [(function, function.sync.submit()) for function in RIGHT]:
            try:
                outcome = job.result(timeout="40s")
            except corgi.CorgiError as error:
                outcome = f"failed: {getattr(error, 'error', error)}"
            print(f"{function.topic}: {outcome} (right: {RIGHT[function]})", flush=True)
    finally:
        context.__exit__(None, None, None)
