"""Corgi as Celery's broker and result backend. Importing this package registers the `corgi://` and `corgis://` URLs.

    import corgi.contrib.celery
    from celery import Celery

    app = Celery("shop", broker="corgi://localhost:7450", backend="corgi://localhost:7450")

It needs the extra `corgi-mq[celery]`.
"""

from celery import signals
from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES

from corgi.contrib.celery.backend import CorgiBackend
from corgi.contrib.celery.transport import Transport

__all__ = ["CorgiBackend", "Transport"]


def _prepare_worker(**_: object) -> None:
    from corgi.contrib.celery import worker  # it imports Celery's worker, which publishers do not need

    worker.install()


for _scheme in ("corgi", "corgis"):
    TRANSPORT_ALIASES[_scheme] = f"{__name__}:Transport"
    BACKEND_ALIASES[_scheme] = f"{__name__}:CorgiBackend"
signals.worker_init.connect(_prepare_worker)
