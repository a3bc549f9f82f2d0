"""The journals of one worker: their updates, which share requests, and those that it keeps while their jobs wait.

Invariant: a partition has one request in flight, so each journal gets its entries in order.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import cast

from msgspec import Struct
from msgspec.structs import replace

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset
from corgi.base.jobs.flows import ENTRIES_MAX, FORMAT, Entry, token_of_published
from corgi.base.limits import KIB, MIB
from corgi.base.support.backoff import Backoff
from corgi.client.consume.delivered import Delivered
from corgi.client.corgi import Corgi
from corgi.client.flows.replay.lingering import Lingering
from corgi.client.flows.replay.newer_results import NewerResults
from corgi.client.flows.replay.submissions import Submissions
from corgi.client.journals.journal import Journal
from corgi.client.results.watch import RETRY_S, is_outage, outlast_outage
from corgi.client.tasks import start_task
from corgi.client.transport.requests import ask_for, route_of
from corgi.wire.flow_messages import (
    ENTRIES_PER_REQUEST,
    FLOWS_MAX,
    WAIT_MS_MAX,
    FlowState,
    FlowUpdate,
    ReadFlow,
    ReadFlowReply,
    UpdateFlows,
    UpdateFlowsReply,
)

REQUEST_BYTES = 768 * KIB
ENTRY_BYTES = 256  # besides its value, its name and its text; also its share of a kept journal's memory
KEPT_BYTES = 32 * MIB  # besides the latest journal that is larger than this by itself
POSTPONED_S = 1.0  # after which the leader has stored a postponement
Place = tuple[str, int]  # a topic and a partition


class _Update(Struct, frozen=True):
    journal: Journal
    job: Delivered[bytes]
    entries: Sequence[Entry]
    awaits: int
    life: int
    done: asyncio.Future[None]


Portion = dict[Journal, list[_Update]]


def token_of_flow(job: Delivered[bytes]) -> bytes:
    """A published job, or a run scheduled below level 11, has no token."""
    if (token := getattr(job.headers, "token", None)) is not None:
        return cast("bytes", token)
    return token_of_published(job.topic, job.partition, job.offset, job.key, job.value, job.headers)


class JournalUpdates:
    """See the module.

    Attributes:
        marks: By topic ID and partition, the ``mark`` for ``SubmitChildren``.
    """

    def __init__(self, mq: Corgi) -> None:
        self.mq = mq
        self.shell = shell = mq._shell
        self.marks: dict[tuple[int, int], int] = {}
        self.lingering = Lingering(shell)
        self.newer_results = NewerResults(shell)
        self.submissions = Submissions(shell)
        self._queues: dict[Place, deque[_Update]] = {}
        self._senders: set[asyncio.Task[None]] = set()
        self._kept: dict[bytes, tuple[Journal, int]] = {}  # each with its size; the oldest comes first
        self._kept_bytes = 0
        self._oversized = b""  # the token of that journal, whose size does not count
        self._history = shell.core.routing.history
        self._skew_ms = 0.0

    def now_ms(self) -> float:
        """Return the time of the leader that has answered last."""
        return self.shell.wall() * 1000 + self._skew_ms

    def journal_of(self, token: bytes) -> Journal:
        if self._history != self.shell.core.routing.history:  # after a restore, entries and offsets can differ
            self._history, self._kept, self._kept_bytes, self.marks = self.shell.core.routing.history, {}, 0, {}
        journal, size = self._kept.pop(token) if token in self._kept else (Journal(token), 0)
        self._kept_bytes -= size
        if token == self._oversized:
            self._oversized = b""
        return journal

    def keep(self, journal: Journal) -> None:
        """Keep the journal of a job that waits, so that its next attempt here reads only the new entries."""
        self.journal_of(journal.token)
        size = journal.size + (journal.count + 4) * ENTRY_BYTES
        if size > KEPT_BYTES:
            self._kept.pop(self._oversized, None)
            self._oversized, size = journal.token, 0
        self._kept[journal.token] = journal, size
        self._kept_bytes += size
        while self._kept_bytes > KEPT_BYTES:
            self.journal_of(next(iter(self._kept)))

    def update(
        self, job: Delivered[bytes], journal: Journal, entries: Sequence[Entry], awaits: int = 0, life: int = -1
    ) -> asyncio.Future[None]:
        """Append entries, and read those of others. It outlasts outages, so that a finished step need not run again."""
        place = job.topic, job.partition
        if (queue := self._queues.get(place)) is None:
            queue = self._queues[place] = deque()
            self._senders.add(sender := start_task(self._send_all(place), loop=self.shell.loop))
            sender.add_done_callback(self._senders.discard)
        queue.append(_Update(journal, job, entries, awaits, life, done := self.shell.loop.create_future()))
        return done

    async def head_of(self, job: Delivered[bytes]) -> FlowState | None:
        """Return a job's state without its entries, or None if it has no journal. This creates nothing."""
        return await self._read(job, 2 * ENTRIES_MAX, 0, is_idle=False)

    async def await_entry(self, job: Delivered[bytes], known: int, *, is_idle: bool) -> int:
        """Return the number of a journal's entries, once it exceeds this one or some time has passed."""
        state = await self._read(job, known, WAIT_MS_MAX, is_idle=is_idle)
        return 0 if state is None else state.count

    def wake_soon(self, job: Delivered[bytes]) -> None:
        """End the postponement that an attempt has just asked for. The leader wakes a postponed job that updates."""

        async def wake() -> None:
            await asyncio.sleep(POSTPONED_S)
            with suppress(CorgiError):
                await self.update(job, Journal(token_of_flow(job)), ())

        self._senders.add(sender := start_task(wake(), loop=self.shell.loop))
        sender.add_done_callback(self._senders.discard)

    async def _read(self, job: Delivered[bytes], first: int, wait_ms: int, *, is_idle: bool) -> FlowState | None:
        async def ask() -> ReadFlowReply:
            route = await route_of(self.shell, job.topic)
            request = ReadFlow(route.topic, job.partition, token_of_flow(job), first, wait_ms, is_idle)
            group = int(route.groups[job.partition])
            timeout_s = WAIT_MS_MAX / 500 if wait_ms else 0.0
            return await ask_for(self.shell, request, ReadFlowReply, group=group, timeout_s=timeout_s)

        return (await outlast_outage(self.shell, ask)).flow

    def close(self) -> None:
        self.lingering.close()
        self.submissions.close()
        for sender in self._senders:
            sender.cancel()

    async def _send_all(self, place: Place) -> None:
        queue = self._queues[place]
        try:
            while queue:
                await self._send(place, _take_portion(queue))
                await asyncio.sleep(0)  # the attempts that have just continued add their next steps
        finally:
            del self._queues[place]

    async def _send(self, place: Place, portion: Portion) -> None:
        backoff = Backoff(*RETRY_S, self.shell.chance)
        while portion:
            try:
                portion = await self._ask(place, portion)
            except CorgiError as error:
                if is_outage(error):
                    await asyncio.sleep(backoff.next())
                    portion = {one: some for one, some in portion.items() if not all(it.done.done() for it in some)}
                    continue
                for journal, updates in portion.items():  # one flow's request may be denied, but not the others'
                    if len(portion) > 1:
                        await self._send(place, {journal: updates})
                    else:
                        _end(updates, error)
                return

    async def _ask(self, place: Place, portion: Portion) -> Portion:
        """Send one request, and return the journals that have entries left to read."""
        topic, partition = place
        route = await route_of(self.shell, topic)
        flows = [_request_of(journal, updates) for journal, updates in portion.items()]
        request = UpdateFlows(route.topic, partition, tuple(flows))
        reply = await ask_for(self.shell, request, UpdateFlowsReply, group=int(route.groups[partition]))
        self._skew_ms = reply.now_ms - self.shell.wall() * 1000
        unread: Portion = {}
        for (journal, updates), flow, state in zip(portion.items(), flows, reply.flows, strict=True):
            if state.error:
                _end(updates, error_from_number(state.error, state.message))
            elif _read(journal, state, flow):
                _end(updates, None)
            else:
                unread[journal] = [replace(update, entries=(), awaits=0) for update in updates]
        return unread


def _take_portion(queue: deque[_Update]) -> Portion:
    portion: Portion = {}
    size = count = 0
    while queue and len(portion) < FLOWS_MAX:
        entries = queue[0].entries
        size += ENTRY_BYTES
        for one in entries:
            size += one.size + 4 * len(one.name + one.text) + ENTRY_BYTES
        count += len(entries)
        if portion and (size > REQUEST_BYTES or count > ENTRIES_PER_REQUEST):
            break
        portion.setdefault(queue[0].journal, []).append(queue.popleft())
    return portion


def _request_of(journal: Journal, updates: Sequence[_Update]) -> FlowUpdate:
    last = updates[-1]
    entries, awaits = tuple(last.entries), last.awaits
    if len(updates) > 1:
        entries = tuple([entry for update in updates for entry in update.entries])
        awaits = min([one.awaits for one in updates if one.awaits], default=0)
    known = journal.count, journal.born_ms
    return FlowUpdate(
        journal.token, Offset(last.job.offset), *known, entries, awaits, last.job.attempt, FORMAT, last.life
    )


def _read(journal: Journal, state: FlowState, flow: FlowUpdate) -> bool:
    """Add a reply's entries to their journal, and return whether that is complete.

    ``Lingering`` may have added some of them since the request was sent.
    """
    sent = flow.entries
    if state.first != flow.known or state.born_ms != journal.born_ms:
        journal.restart(state.born_ms, state.life)
    journal.run, journal.forgiven = state.run, state.forgiven
    is_complete = state.first + len(state.entries) >= state.count
    own_from = len(state.entries) - is_complete * len(sent)
    for at in range(journal.count - state.first, len(state.entries)):
        entry = state.entries[at]
        journal.add(entry if at < own_from else replace(sent[at - own_from], time_ms=entry.time_ms))
    return is_complete


def _end(updates: Sequence[_Update], error: CorgiError | None) -> None:
    for update in updates:
        if (done := update.done).done():
            continue
        if error is None:
            done.set_result(None)
        else:
            done.set_exception(error.copy())
