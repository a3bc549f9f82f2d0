"""A project that applies gevent's patches when it is imported."""

from gevent import monkey

monkey.patch_all()

import asyncio  # noqa: E402
import os  # noqa: E402
import threading  # noqa: E402

import gevent  # noqa: E402
from django.conf import settings  # noqa: E402

import corgi  # noqa: E402

settings.configure()
app, hub, arrived = corgi.App(os.environ["APP"]), gevent.get_hub(), threading.Barrier(3)


@app.job(attempts=1)
def meet(number: int) -> int:
    """Return once three calls run at the same time."""
    assert gevent.get_hub() is hub, "gevent's sockets cannot change threads"
    assert asyncio._get_running_loop() is None, "Django's ORM would refuse to work"
    arrived.wait()
    return number


@app.job(attempts=1)
async def coroutine(job: corgi.Context) -> int:
    return await job.step("meet", meet, 1, returns=int)


@app.job(attempts=1)
def flow(job: corgi.Context) -> int:
    return job.sync.step("one", int, 1, returns=int) + job.sync.call("meet", meet, 2)


@app.job(attempts=1)
def request() -> int:
    return meet.sync.request(3, timeout="1h")


def serve(mq):
    mq.run(lambda message: str(gevent.get_hub() is hub), app.name, group="workers")
