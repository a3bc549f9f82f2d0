"""The requests that store and read a unit's table of parked keys (``client/core/parked_table``)."""

import logging

from corgi.base.errors import CorgiError
from corgi.client.consume.partitions.units import AssignedUnit
from corgi.client.core.parked_table import ParkedTable
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.page_messages import ReadCursorPage, ReadCursorPageReply, StoreCursorPage, StoreCursorPageReply

logger = logging.getLogger("corgi.client")


async def store_page(shell: Shell, group: str, unit: AssignedUnit, page: bytes) -> None:
    """Store a page for the unit's next commit. Raises CorgiError."""
    request = StoreCursorPage(group, *unit.key, unit.owner_epoch, page)
    await ask_for(shell, request, StoreCursorPageReply, group=shell.core.routing.group_of(unit.topic, unit.partition))


async def read_table(shell: Shell, group: str, unit: AssignedUnit) -> None:
    """Add the unit's unread table to its notes. Raises CorgiError for a permanent error.

    The pages of an earlier checkpoint are gone after a forced promotion. The notes alone are still safe.
    """
    assert unit.unread_table is not None
    end, names = unit.unread_table
    pages = [await _read_page(shell, group, unit, name) for name in names]
    unit.unread_table = None
    try:
        unit.table = ParkedTable.decode(end, pages)
    except ValueError:
        text = "%s/%d: the failing keys of consumer group %r are no longer stored, so messages may be repeated"
        logger.warning(text, unit.topic, unit.partition, group)
    else:
        unit.notes = unit.notes.with_table(unit.table)


async def _read_page(shell: Shell, group: str, unit: AssignedUnit, name: str) -> bytes:
    while True:
        home = shell.core.routing.group_of(unit.topic, unit.partition)
        try:
            reply = await ask_for(shell, ReadCursorPage(group, *unit.key, name), ReadCursorPageReply, group=home)
        except CorgiError as error:
            if not error.retryable:
                raise
        else:
            return reply.page
