"""The iterator of `Context.receive`."""

from functools import partial

from corgi.base.jobs.flows import Entry
from corgi.client.app.operations import Operations
from corgi.client.arguments import Duration, Time
from corgi.client.flows.replay.durations import left_ms, timeout_ms
from corgi.client.flows.replay.errors import as_final
from corgi.client.flows.replay.waits import Mailbox
from corgi.client.journals.requests import step_name
from corgi.client.value_types import ValueType


class Values[R]:
    """It is no generator, so that leaving its loop leaves nothing to finalise."""

    def __init__(
        self, operations: Operations, name: str, type_: ValueType, until: Time | None, timeout: Duration | None
    ) -> None:
        with as_final:
            self._name = step_name(name)
        self._operations = operations
        self._type = type_
        self._until = until
        self._timeout = timeout
        self._opening: Entry | None = None

    def __aiter__(self) -> Values[R]:
        return self

    async def __anext__(self) -> R:
        if (received := await self.next()) is None:
            raise StopAsyncIteration
        return received[0]

    async def next(self) -> tuple[R] | None:
        flow, attempt = self._operations.flow(self._name), self._operations.attempt
        if flow is None or attempt is None:
            return None
        mailbox = attempt.mailboxes.setdefault(self._name, Mailbox(flow, self._name))
        if self._opening is None:
            self._opening = await mailbox.open(partial(left_ms, flow, self._until, "the end of a mailbox"))
        return await mailbox.receive(self._opening, self._type, partial(timeout_ms, self._timeout))
