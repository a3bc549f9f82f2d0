"""The operation ``patched``, by which an open flow keeps the path of the code that it has begun with."""

from typing import cast

from corgi.base.jobs.flows import Entry, EntryKind
from corgi.client.flows.replay.flow import Flow


async def patched(flow: Flow, name: str) -> bool:
    """A flow has passed this point if its journal has an operation that the function has not reached yet."""
    flow.asked_patches.add(name)
    if (stored := flow.journal.get(EntryKind.PATCH, name) if flow.is_loaded else None) is None:
        flow.patches += 1
        with flow.operation(f"patch {flow.patches}", EntryKind.PATCH) as operation:
            await flow.load()
            if flow.journal.get(EntryKind.PATCH, name) is None:
                flow.operations.check_limit(name, 1)
                await flow.facts_stored()
                await flow.turns.start_patch(operation.branch)
                await flow.update(Entry(EntryKind.PATCH, name, number=int(flow.operations.has_reached_all())))
        stored = cast("Entry", flow.journal.get(EntryKind.PATCH, name))
    return bool(stored.number)
