"""Deleting the rows of transactions that have remained: those of children, and those of interrupted attempts.

A row is needed while its job or one of that job's callers has a journal. The function's later transactions do the work.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any
from weakref import WeakKeyDictionary

from corgi.base.errors import CorgiError
from corgi.base.jobs.flows import ENTRIES_MAX, Parent
from corgi.client.flows.replay.checkpoint_rows import FIRST_ID, SWEPT_ROWS_MAX, Checkpoint, CheckpointTable
from corgi.client.flows.replay.journal_updates import JournalUpdates
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.flow_messages import ReadFlow, ReadFlowReply

logger = logging.getLogger("corgi.client")
SWEEP_MS = 60_000  # between passes over a table
OTHER_HISTORY_MS = 30 * 86_400_000  # for which this cluster's answers do not count for the row of another
Own = Callable[[Callable[[CheckpointTable], Any]], Awaitable[Any]]
# For each worker, by database and topic: when its sweep continues, and after which ID.
_sweeps: WeakKeyDictionary[JournalUpdates, dict[tuple[object, str], tuple[int, int]]] = WeakKeyDictionary()


async def sweep(updates: JournalUpdates, database: object, topic: str, own: Own) -> None:
    """Check the next rows of a function, if that is due."""
    sweeps, shell, now_ms = _sweeps.setdefault(updates, {}), updates.shell, int(updates.now_ms())
    due_ms, after_id = sweeps.get((database, topic), (0, FIRST_ID))
    if now_ms < due_ms:
        return
    sweeps[database, topic] = now_ms + SWEEP_MS, FIRST_ID
    rows: list[Checkpoint] = await own(lambda table: table.due(topic, after_id, now_ms))
    if not rows:
        return
    flows = list({flow for row in rows for flow in row.flows})
    exists = dict(zip(flows, await asyncio.gather(*[_may_exist(shell, flow) for flow in flows]), strict=True))

    def is_needed(row: Checkpoint) -> bool:
        is_foreign = row.history != str(shell.core.routing.history) and now_ms - row.created_ms < OTHER_HISTORY_MS
        return is_foreign or any(exists[flow] for flow in row.flows)

    needed = list(map(is_needed, rows))
    await own(lambda table: table.sweep(rows, needed, now_ms))
    if len(rows) == SWEPT_ROWS_MAX:
        sweeps[database, topic] = 0, rows[-1].id


async def _may_exist(shell: Shell, flow: Parent) -> bool:
    try:
        route = await route_of(shell, flow.topic)
        if flow.partition >= route.partitions:
            return False
        request = ReadFlow(route.topic, flow.partition, flow.token, 2 * ENTRIES_MAX)
        return (await ask_for(shell, request, ReadFlowReply, group=int(route.groups[flow.partition]))).flow is not None
    except CorgiError as error:
        if error.code == "unknown-topic":
            return False
        logger.warning("the row of a transaction stays, because a flow of %s cannot be read: %s", flow.topic, error)
        return True
