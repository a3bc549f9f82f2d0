"""Tasks that reach a worker before their ETA.

Usually a timer has held such a task, and an operator has run it now. But a task of protocol 1, or of another producer,
may have had no timer. The worker postpones that one, so that it waits in the cluster too, where it can be run now.

Invariant: a task starts before its ETA only if its timer has fired, or an operator has ended its postponement.
"""

import logging
import time
from datetime import datetime

from corgi import CorgiError
from corgi._internal import was_run_now
from corgi.base.jobs.origin_headers import TIMER
from corgi.contrib.celery.channel import Message
from corgi.contrib.jobs import GROUP, lifecycle

logger = logging.getLogger("corgi.celery")
HELD_S_MAX = 1.0  # a shorter wait stays in the worker
POSTPONED_S_MAX = 7 * 86_400.0  # a longer wait takes several postponements
CHECK_S = 5.0


def is_due(message: Message, eta: datetime) -> bool:
    """Return whether a leased task may start. Otherwise Celery holds it, until its ETA or until it is withdrawn."""
    lease = message.arrival.lease
    assert lease is not None
    wait_s = eta.timestamp() - time.time()
    if lease.header(TIMER) is not None or wait_s <= 0:
        return True
    if wait_s <= HELD_S_MAX or not message.starts_later:
        return False
    job = lifecycle.job_id(lease)
    try:
        if message.source.broker.client.call(lambda mq: was_run_now(mq.jobs, job, GROUP), CHECK_S):
            return True
    except CorgiError as error:
        logger.warning("the job %s waits for its ETA in this worker, where it cannot be run now: %s", job, error)
        return False
    message.postpone(min(max(eta.timestamp() - time.time(), 0), POSTPONED_S_MAX))
    return False
