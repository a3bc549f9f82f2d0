"""Sending the rows that no prepared batch can carry: named jobs, delayed jobs, and values for jobs.

Each is a request that the cluster recognises when it is repeated, by the job's name or the value's deduplication ID.
The cluster forgets both with the job's result. So a relay first claims such rows in the journal, like any others, and
the mark has the time of that claim.

Invariant: no row is sent under a mark that is older than its topic's results, because it may have been sent before.
"""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from secrets import token_hex

from corgi import Corgi, CorgiError
from corgi._internal import TopicRoute, located_id, prepared_messages_of, send_outbox_value, submit_outbox_job
from corgi.base.topics.part_names import results_name
from corgi.base.topics.setting_values import UNLIMITED
from corgi.contrib.stored_outbox.rows import MESSAGE_FAULTS, JobRequest, Mark, Row, ValueRequest, redirected

PATIENCE_S = 10.0  # for which a value waits for its job before its row gets an error
RETRY_S_MIN = 0.02
_ROW_FAULTS = MESSAGE_FAULTS | {"unknown-job", "job-over", "invalid-step", "too-many-steps"}


@dataclass(slots=True)
class Outcomes:
    """What has become of a run's rows. The others were not tried, or are in doubt.

    Attributes:
        refused: The rows to hold. A value for a name has become one for the job that has refused it.
        error: A failure that applies to the whole lane.
        is_stale: The mark has become too old.
    """

    sent: list[Row] = field(default_factory=list)
    refused: list[tuple[Row, CorgiError]] = field(default_factory=list)
    error: CorgiError | None = None
    is_stale: bool = False


class EarlyValues:
    """The held rows whose jobs are unknown. Such a job is usually still in the outbox, or about to add the name."""

    def __init__(self) -> None:
        self._since: dict[int, float] = {}
        self._due: dict[int, float] = {}

    def wait(self, row_id: int, now: float) -> bool:
        """Schedule another attempt for a row. Return False if it has waited for long enough."""
        waited_s = now - self._since.setdefault(row_id, now)
        if waited_s < PATIENCE_S:
            self._due[row_id] = now + max(waited_s, RETRY_S_MIN)
        return waited_s < PATIENCE_S

    def take_due(self, now: float) -> list[int]:
        """Return the rows to release."""
        due = [row_id for row_id, at in self._due.items() if at <= now]
        self._due = {row_id: at for row_id, at in self._due.items() if at > now}
        self._since = {row_id: at for row_id, at in self._since.items() if now - at < 3 * PATIENCE_S}
        return due

    def hurry(self, now: float) -> bool:
        """Make the next attempt of each row due, and its last. Return whether there are any."""
        self._since |= dict.fromkeys(self._due, now - PATIENCE_S)
        self._due = dict.fromkeys(self._due, now)
        return bool(self._due)


def timed_suffix() -> str:
    """Return the end of the ID of a new run."""
    return f"{int(time.time() * 1000)}.{token_hex(5)}"


async def send_requests(mq: Corgi, rows: Sequence[Row], route: TopicRoute, mark: Mark) -> Outcomes:
    """Send marked rows. Those of one key, or for one job, are sent in order."""
    marked_ms = int(mark.run_id.rpartition("-")[2].partition(".")[0])
    keep_ms = (await prepared_messages_of(mq).route(results_name(route.name))).settings.retention_ms
    outcomes = Outcomes()

    async def send_in_order(sequence: list[Row]) -> None:
        held: set[bytes | None] = set()
        for row in sequence:
            if row.message_key is not None and row.message_key in held:
                continue
            is_stale = keep_ms != UNLIMITED and time.time() * 1000 - marked_ms >= keep_ms
            outcomes.is_stale |= is_stale
            try:
                refusal = await (_check_stale(mq, row, route) if is_stale else _send(mq, row, route))
            except CorgiError as error:
                outcomes.error = error
                return
            if refusal is None:
                outcomes.sent.append(row)
            else:
                outcomes.refused.append(refusal)
                held.add(row.message_key)

    sequences: dict[int, list[Row]] = {}
    for row in rows:
        sequences.setdefault(row.slot, []).append(row)
    await asyncio.gather(*map(send_in_order, sequences.values()))
    return outcomes


async def _send(mq: Corgi, row: Row, route: TopicRoute) -> tuple[Row, CorgiError] | None:
    try:
        match request := row.request():
            case JobRequest():
                fields = row.message_key, row.message_value, request.headers
                due = request.delay_ms, request.due_ms
                await submit_outbox_job(mq, route, request.name, fields, row.partition_number, due, row.created_ms)
            case ValueRequest():
                job_id = await located_id(mq, request.job_id)
                row = redirected(row, request, job_id)
                value = row.message_value or b""
                await send_outbox_value(mq, job_id, request.name, value, request.supplement, request.dedup_id)
    except CorgiError as error:
        if error.code not in _ROW_FAULTS:
            raise
        return row, error
    return None


async def _check_stale(mq: Corgi, row: Row, route: TopicRoute) -> tuple[Row, CorgiError] | None:
    request = row.request()
    try:
        if isinstance(request, JobRequest):
            await located_id(mq, mq.named(route.name, request.name).id)
            return None
    except CorgiError as error:
        if error.code != "unknown-job":
            raise
    text = "a relay began to send this row longer ago than its topic keeps results"
    hint = "set the row's run_id to NULL to send it again, or delete the row"
    return row, CorgiError("outcome-unknown", text, hint=hint)
