"""The durations of a flow's waits in ms, from the arguments of a function. Each raises StepError."""

from datetime import datetime
from math import ceil

from corgi.base.jobs.flows import WAIT_MS_MAX
from corgi.client.arguments import Duration, Time, milliseconds, seconds
from corgi.client.flows.replay.errors import StepError, as_final
from corgi.client.flows.replay.flow import Flow


def duration_ms(duration: Duration, subject: str) -> int:
    with as_final:
        length_ms = int(seconds(duration, subject, zero=True) * 1000)
    if length_ms > WAIT_MS_MAX:
        raise StepError("invalid-argument", f"{subject} can be at most five years, not {duration!r}")
    return length_ms


def timeout_ms(timeout: Duration | None) -> int:
    return -1 if timeout is None else duration_ms(timeout, "the timeout of a wait")


def left_ms(flow: Flow, time: Time | None, subject: str) -> int:
    """Return the time until then, by the leader's clock, or -1 for None."""
    if time is None:
        return -1
    with as_final:
        has_fraction = isinstance(time, datetime) and time.microsecond % 1000 > 0  # no wait may end early
        length_ms = max(ceil(milliseconds(time, subject) + has_fraction - flow.updates.now_ms()), 0)
    if length_ms > WAIT_MS_MAX:
        raise StepError("invalid-argument", f"{subject} can be at most five years ahead, not at {time}")
    return length_ms
