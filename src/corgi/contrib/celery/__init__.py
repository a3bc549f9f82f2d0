"""Corgi as Celery's broker and result backend, with the URLs `corgi://` and `corgis://`.

    from celery import Celery

    app = Celery("shop", broker="corgi://localhost:7450", backend="corgi://localhost:7450")

It needs Celery 5.5 or later. Celery finds this package through entry points. Importing it also registers the URLs, for
a program that has no package metadata or uses Kombu alone.
"""

from typing import Any

from celery import current_app, signals
from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES

from corgi.contrib.celery.backend import CorgiBackend
from corgi.contrib.celery.contexts import isolate_all
from corgi.contrib.celery.settings import SCHEMES, masked
from corgi.contrib.celery.transport import Transport
from corgi.contrib.private.celery import mask_reported_urls

__all__ = ["CorgiBackend", "Transport"]


def _prepare_worker(sender: Any, **_: object) -> None:
    from corgi.contrib.celery import (  # they import Celery's worker, which publishers do not need
        endings,
        prefetched,
        worker,
    )

    worker.install()
    sender.app.steps["consumer"].add(prefetched.Leases)
    sender.app.steps["consumer"].add(endings.EndedTasks)
    worker.keep_reconnecting(sender.app)
    worker.discover_nodes(sender.app)
    CorgiBackend.in_worker = True


def _prepare_process(**_: object) -> None:
    isolate_all(current_app)
    _mark_worker()  # a spawned process does not inherit the mark


def _mark_worker(**_: object) -> None:
    CorgiBackend.in_worker = True


for _scheme in SCHEMES:
    TRANSPORT_ALIASES[_scheme] = f"{__name__}:Transport"
    BACKEND_ALIASES[_scheme] = f"{__name__}:CorgiBackend"
mask_reported_urls(masked)
signals.worker_init.connect(_prepare_worker)
signals.worker_process_init.connect(_prepare_process)
signals.worker_ready.connect(_mark_worker)  # with another broker, Celery imports this package after `worker_init`
