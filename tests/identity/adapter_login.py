"""A program that uses one adapter with a callback for tokens, before and after a fork.

Arguments: the adapter, the cluster's address, a topic prefix, and a token. It prints whether each process has asked.
"""

import sys

if sys.argv[1] == "celery-gevent":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import json
import os
from dataclasses import dataclass, field

from corgi.contrib.jobs import close_clients
from corgi.contrib.jobs.workers import TIMEOUTS
from waiting import PATIENCE_S

ADAPTER, SERVERS, PREFIX, TOKEN = sys.argv[1:]
TIMEOUTS.update(dict.fromkeys(TIMEOUTS, PATIENCE_S))


@dataclass
class Callback:
    """Like most dataclasses, it has no hash."""

    callers: list[int] = field(default_factory=list)

    def __call__(self):
        self.callers.append(os.getpid())
        return TOKEN


def nothing():
    pass


def with_celery(callback):
    from celery import Celery

    import corgi.contrib.celery  # noqa: F401 - it registers the transport

    url = f"corgi://{SERVERS}/{PREFIX}"
    app = Celery(broker=url, backend=url, broker_connection_timeout=PATIENCE_S)
    app.conf.broker_transport_options = {"token": callback}
    app.conf.result_backend_transport_options = {"token": callback}

    def use():
        assert app.send_task("nothing").state == "PENDING"
        with app.connection() as connection, connection.connect() and connection.clone() as clone:
            clone.connect()
            statistics = connection.info()  # what `celery inspect stats` publishes
            del statistics["password"]
            assert "token" not in json.dumps(statistics)

    return use


def with_django(callback):
    import django
    from django.conf import settings

    options = {"URL": SERVERS, "PREFIX": PREFIX, "CONNECT": {"token": callback}}
    settings.configure(TASKS={"default": {"BACKEND": "corgi.contrib.django.CorgiBackend", "OPTIONS": options}})
    django.setup()
    from corgi.contrib.django.framework import base

    return base.task(nothing).enqueue


def with_dramatiq(callback):
    import dramatiq

    from corgi.contrib.dramatiq import CorgiBroker

    return dramatiq.actor(nothing, broker=CorgiBroker(SERVERS, prefix=PREFIX, token=callback)).send


def with_taskiq(callback):
    from corgi.contrib.taskiq import CorgiBroker

    async def token():
        return callback()

    broker = CorgiBroker(SERVERS, prefix=PREFIX, token=token)
    task = broker.register_task(nothing, "nothing")
    return lambda: asyncio.run(task.kiq())


def main():
    callback = Callback()
    use = globals()[f"with_{ADAPTER.partition('-')[0]}"](callback)
    use()
    child = os.fork()
    if child:
        assert os.waitpid(child, 0)[1] == 0
    use()
    close_clients()
    os.write(1, f"{os.getpid() in callback.callers}\n".encode())
    os._exit(0)


if __name__ == "__main__":
    main()
