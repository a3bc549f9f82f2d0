"""Keeping a worker that lacks a patch off the old path of a flow that has taken the new one, in a rolling deploy.

1. A worker of the new code stores a patch as new, and takes the steps of the new path.
2. The flow's next attempt reaches a worker of the old code, which never asks for the patch.
3. That worker would take the old path too, so the flow would have the effects of both.

Code from which the patch was removed does not ask either. But it reaches the operation that follows the patch in the
journal, and the old code begins another. A later deploy may have changed that very operation, so the wait is limited.
After that the attempts fail.
"""

import logging
from collections.abc import Callable, Container

from corgi.base.errors import CorgiError
from corgi.base.jobs.flows import Entry
from corgi.client.consume.delivered import Delivered, location
from corgi.client.consume.retry_policy import Waiting
from corgi.client.journals.journal import Journal

logger = logging.getLogger("corgi.client")
WAIT_S_MAX = 86_400.0  # from the patch's entry
UNSURE_WAIT_S_MAX = 600.0  # the same, if no operation follows it
DELAY_S_MIN, DELAY_S_MAX = 1.0, 60.0  # of one postponement


def ending(
    job: Delivered[bytes], journal: Journal, asked: Container[str], is_reached: Callable[[Entry], bool], now_ms: float
) -> Exception | None:
    """Return what ends the attempt, if the function stands at a patch that it has not ``asked`` for."""
    unasked = [patch for patch in journal.new_paths if patch.name not in asked]
    if not unasked:
        return None
    # The first stored operation that the function has not reached, and the one before it
    before, after = -1, None
    for position, entry in journal.own:
        if not is_reached(entry):
            after = position
            break
        before = position
    for patch in unasked:
        age_s = (now_ms - patch.time_ms) / 1000
        end, limit_s = (journal.count, UNSURE_WAIT_S_MAX) if after is None else (after, WAIT_S_MAX)
        if not before < journal.position(patch) < end:
            continue
        if age_s < limit_s:
            logger.warning("%s waits for a worker whose code has the patch %r", location(job), patch.name)
            return Waiting(postponement_s(age_s))
        if after is not None:
            text = f"the flow has taken the new path of the patch {patch.name!r}, which this worker's code lacks"
            return CorgiError("invalid-step", text, hint="deploy code that has the first step of that path")
    return None


def postponement_s(age_s: float) -> float:
    """Return how long a flow waits for newer code, which has left something of this age in its journal."""
    return min(max(age_s / 4, DELAY_S_MIN), DELAY_S_MAX)
