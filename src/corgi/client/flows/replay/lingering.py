"""Brief waits for children, during which a flow stays in its worker instead of being suspended and replayed.

This is only a shortcut. A flow that it fails is suspended after LINGER_S, and the leader wakes it as any other.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.flows import ARRIVALS, FORMAT, Entry
from corgi.client.consume.delivered import Delivered
from corgi.client.flows.replay.gathering import Gathering
from corgi.client.journals.journal import Journal
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.flow_messages import FLOWS_MAX, FlowUpdate, UpdateFlows, UpdateFlowsReply

LINGER_S = 0.1
PAUSE_DOUBLINGS_MAX = 8


class _Watch(NamedTuple):
    journal: Journal
    update: FlowUpdate
    done: asyncio.Future[None]


def arrivals_among(entries: Sequence[Entry]) -> list[Entry]:
    """Return the entries before the first of the flow itself.

    That one must come with the reply to its own update. Otherwise its branch would continue after those of later
    entries, and a replay before them.
    """
    return list(takewhile(lambda entry: entry.kind in ARRIVALS, entries))


class Lingering:
    """That of one worker. The flows of one partition that begin to wait together share a request."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._watches = Gathering(shell.loop, self._ask, FLOWS_MAX)
        self._pauses: dict[tuple[str, str], tuple[int, int]] = {}  # vain waits in a row, and the calls left to skip

    def is_promising(self, caller: str, callee: str) -> bool:
        """Return whether a call should linger. After each vain wait, twice as many calls of its kind do without."""
        vain, skips = self._pauses.get((caller, callee), (0, 0))
        if skips:
            self._pauses[caller, callee] = vain, skips - 1
        return not skips

    def note_outcome(self, caller: str, callee: str, *, is_vain: bool) -> None:
        vain, _ = self._pauses.pop((caller, callee), (0, 0))
        if is_vain:
            self._pauses[caller, callee] = min(vain + 1, PAUSE_DOUBLINGS_MAX), 2**vain

    def read(self, job: Delivered[bytes], journal: Journal, count: int) -> asyncio.Future[None]:
        """Add this many entries to a journal when they arrive. The future may be done before that, or never."""
        update = FlowUpdate(journal.token, Offset(job.offset), journal.count, journal.born_ms, (), count, format=FORMAT)
        self._watches.add(
            (job.topic, job.partition), watch := _Watch(journal, update, self._shell.loop.create_future())
        )
        return watch.done

    def close(self) -> None:
        self._watches.close()

    async def _ask(self, place: tuple[str, int], watches: Sequence[_Watch]) -> None:
        topic, partition = place
        with suppress(CorgiError):
            route = await route_of(self._shell, topic)
            request = UpdateFlows(route.topic, partition, tuple([one.update for one in watches]), int(LINGER_S * 1000))
            reply = await ask_for(self._shell, request, UpdateFlowsReply, group=int(route.groups[partition]))
            for (journal, _, done), state in zip(watches, reply.flows, strict=True):
                if not (done.done() or state.error):
                    is_next = (state.first, state.born_ms) == (journal.count, journal.born_ms)
                    for entry in arrivals_among(state.entries) if is_next else ():
                        journal.add(entry)
                    done.set_result(None)
