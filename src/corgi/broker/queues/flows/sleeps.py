"""Whether a flow waits for something that running it early cannot change."""

from __future__ import annotations

from corgi.base import flows
from corgi.base.flows import EntryKind
from corgi.broker.queues.flows.journals import Journals
from corgi.broker.queues.flows.records import Head


async def is_asleep(journals: Journals, token: bytes, head: Head) -> bool:
    """Return whether a flow has a sleep, a backoff or a wait that has not ended, and no child without an outcome.

    An attempt checks on such a child, whose topic may have been deleted. Raises CorgiError.
    """
    waits: set[str] = set()
    outcomes: set[str] = set()
    children: dict[str, int] = {}
    first = 0
    while entries := await journals.entries(token, first, head.count):
        first += len(entries)
        for entry in entries:
            if entry.kind in (EntryKind.SLEEP, EntryKind.WAIT) or entry.state == flows.BACKOFF:
                waits.add(entry.name)
            elif entry.kind == EntryKind.CALL:
                children[f"{entry.generation} {entry.name}"] = entry.number
            elif entry.kind == EntryKind.OUTCOME:
                outcomes.add(entry.name)
            elif entry.kind in (EntryKind.ELAPSED, EntryKind.STEP, EntryKind.CANCELLED):
                waits.discard(entry.name)
    return bool(waits) and len(outcomes) >= sum(children.values())
