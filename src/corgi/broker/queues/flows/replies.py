"""The replies to ``UpdateFlows``: the entries that each attempt lacks, as far as they fit."""

from collections.abc import Sequence

from msgspec.structs import replace

from corgi.base.errors import OK, CorgiError
from corgi.base.jobs.flows import FORMAT, Entry
from corgi.broker.queues.flows.journals import READ_BYTES, Journals
from corgi.broker.queues.flows.outlines import Outlines, is_large
from corgi.broker.queues.flows.records import Head
from corgi.broker.service.futures import Future
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.waits import Deadline
from corgi.wire.flow_messages import FlowState, FlowUpdate


class Reply:
    """One reply. Its methods raise CorgiError, but a lost entry fails only its own flow."""

    def __init__(self, journals: Journals, outlines: Outlines) -> None:
        self._journals = journals
        self._outlines = outlines
        self._room = READ_BYTES

    async def after_round(
        self, flows: Sequence[FlowUpdate], heads: Sequence[Head | CorgiError], now_ms: int
    ) -> tuple[FlowState, ...]:
        """``heads`` are those that each update has left in the round of this time."""
        states: list[FlowState] = []
        for flow, head in zip(flows, heads, strict=True):
            if isinstance(head, CorgiError):
                states.append(_refused(head))
                continue
            own_from = head.count - len(flow.entries)
            first = flow.known if flow.born_ms == head.born_ms and flow.known <= own_from else 0
            entries = await self._read(flow.token, first, own_from) if first < own_from else []
            if isinstance(entries, CorgiError):
                states.append(_refused(entries))
                continue
            if is_large(head):
                own = [replace(entry, time_ms=now_ms) for entry in flow.entries]
                self._outlines.add(self._journals, flow.token, head, own_from, own)
                self._outlines.add(self._journals, flow.token, head, first, entries)
            if first + len(entries) == own_from:
                entries += [replace(one, value=None, supplement=b"", time_ms=now_ms) for one in flow.entries]
            states.append(state_of(head, first, entries))
        return tuple(states)

    async def after_news(
        self, flows: Sequence[FlowUpdate], sleeps: Sleeps, deadline: Deadline
    ) -> tuple[FlowState, ...]:
        """Wait until a flow has the entries that it awaits. Stored entries stay valid, so this needs no barrier."""
        journals, tokens = self._journals, {flow.token: None for flow in flows}
        with journals.readers.awaiting(tokens, is_idle=False) as reader:
            while True:
                reader.changed = Future()
                heads = await journals.heads(tokens)
                if deadline.passed or any(_has_news(flow, heads[flow.token]) for flow in flows):
                    break
                await sleeps.at_most(reader.changed, deadline.remaining_s)
                if (refusal := journals.refusal()) is not None:
                    raise refusal
        return tuple([await self._news(flow, heads[flow.token], reader.entries.get(flow.token, {})) for flow in flows])

    async def _news(self, flow: FlowUpdate, head: Head | None, recent: dict[int, Entry]) -> FlowState:
        if head is None or head.born_ms != flow.born_ms or head.format > flow.format:
            return _refused(CorgiError("job-over"))
        positions = range(flow.known, head.count if _has_news(flow, head) else 0)
        entries = await self._read(flow.token, flow.known, head.count) if positions and flow.known not in recent else []
        if isinstance(entries, CorgiError):
            return _refused(entries)
        for position in positions[len(entries) :]:
            if self._room <= 0 or position not in recent:
                break
            entries.append(entry := recent[position])
            self._room -= entry.size + len(entry.text)
        if is_large(head):
            self._outlines.add(self._journals, flow.token, head, flow.known, entries)
        return state_of(head, flow.known, entries)

    async def _read(self, token: bytes, first: int, end: int) -> list[Entry] | CorgiError:
        try:
            entries = await self._journals.entries(token, first, end, self._room) if self._room > 0 else []
        except CorgiError as error:
            if error.code != "record-lost":
                raise
            return error.copy()
        self._room -= sum([one.size + len(one.text) for one in entries])
        return entries


def state_of(head: Head, first: int, entries: Sequence[Entry]) -> FlowState:
    return FlowState(
        OK, "", first, tuple(entries), head.count, head.born_ms, head.run, head.forgiven, FORMAT,
        head.is_handled, head.life, head.saga, head.saga_state,
    )  # fmt: skip


def _has_news(flow: FlowUpdate, head: Head | None) -> bool:
    return head is None or head.born_ms != flow.born_ms or head.count >= flow.known + flow.awaits


def _refused(error: CorgiError) -> FlowState:
    return FlowState(error.kind.number, error.message)
