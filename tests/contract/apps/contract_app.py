"""An app for ``corgi worker contract_app:app``. It has no code for topics, signals, restarts or a replaced cluster."""

import functools

from contract_task import QUEUE, SENDERS, URL, perform_async
from contract_terms import ATTEMPTS, SLOTS, TIMEOUTS

import corgi

ERRORS = corgi.CorgiError
app = corgi.App("app", connection=corgi.connect(URL, **{"publish_timeout": "5s"} | TIMEOUTS), concurrency=SLOTS)


async def task(name: str) -> str:
    return await perform_async(name)


@functools.cache
def function_of(queue: str) -> corgi.Function[str, str]:
    return app.job(queue, attempts=ATTEMPTS)(task)


def send(queue: str, name: str, expires_s: int | None = None, **options: object) -> str:
    return function_of(queue).sync.submit(name, expires=expires_s, **options).id


def outcome(sent: str) -> str | None:
    job = function_of(sent.removeprefix("app.").partition("/")[0]).sync.job(sent)
    if not job.status().ended:
        return None
    try:
        return job.result()
    except corgi.JobFailed as failure:
        return "failed" if failure.state == "dead" else failure.state


SENDERS.append(lambda queue, name: function_of(queue).submit(name))
if QUEUE:
    function_of(QUEUE)
