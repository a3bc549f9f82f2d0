"""Corgi as Celery's broker and result backend. Importing this package registers the `corgi://` and `corgis://` URLs.

    import corgi.contrib.celery
    from celery import Celery

    app = Celery("shop", broker="corgi://localhost:7450", backend="corgi://localhost:7450")

It needs Celery 5.5 or later.
"""

from typing import Any

from celery import signals
from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES

from corgi.contrib.celery.backend import CorgiBackend
from corgi.contrib.celery.settings import SCHEMES
from corgi.contrib.celery.transport import Transport

__all__ = ["CorgiBackend", "Transport"]


def _prepare_worker(sender: Any, **_: object) -> None:
    from corgi.contrib.celery import prefetched, worker  # they import Celery's worker, which publishers do not need

    worker.install()
    sender.app.steps["consumer"].add(prefetched.Leases)
    worker.keep_reconnecting(sender.app)
    CorgiBackend.in_worker = True


def _prepare_pool_process(**_: object) -> None:
    CorgiBackend.in_worker = True  # a spawned process does not inherit it


for _scheme in SCHEMES:
    TRANSPORT_ALIASES[_scheme] = f"{__name__}:Transport"
    BACKEND_ALIASES[_scheme] = f"{__name__}:CorgiBackend"
signals.worker_init.connect(_prepare_worker)
signals.worker_process_init.connect(_prepare_pool_process)
