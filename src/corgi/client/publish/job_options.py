"""The ``priority`` and ``expires`` arguments of ``publish``, which travel as headers."""

from collections.abc import Callable
from datetime import datetime, timedelta
from time import time

from corgi.base.jobs.job_headers import EXPIRES_AT, PRIORITY
from corgi.base.limits import PRIORITIES_MAX
from corgi.base.records import Header
from corgi.client.arguments import Headers, between, header_list, moment, seconds

Expiry = datetime | timedelta | float | str


def job_headers(
    headers: Headers | None, priority: int | None, expires: Expiry | None, wall: Callable[[], float] = time
) -> list[Header]:
    """Return the headers with those for a priority and an expiry time. Raises "invalid-argument"."""
    added: dict[str, bytes] = {}
    if priority is not None:
        added[PRIORITY] = b"%d" % between(priority, "priority", 0, PRIORITIES_MAX - 1)
    if isinstance(expires, datetime):
        added[EXPIRES_AT] = b"%d" % moment(expires, "expires")
    elif expires is not None:
        added[EXPIRES_AT] = b"%d" % int((wall() + seconds(expires, "expires")) * 1000)
    kept = [] if headers is None else [header for header in header_list(headers) if header[0] not in added]
    return [*kept, *added.items()]
