"""Reading and writing the job state of a Corgi cluster (ADR 45). The source and the target are read alike."""

from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

import msgspec

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import TopicId
from corgi.base.mirroring import job_state
from corgi.base.mirroring.job_state import Change, JobEntry
from corgi.client.transport.requests import ask_for, ask_for_payload, error_in, retryable_error
from corgi.client.transport.shell import Shell
from corgi.wire.job_state_messages import ReadJobState, ReadJobStateReply, WriteJobState
from corgi.wire.mirror_messages import WriteMirrorReply

Numbered = tuple[TopicId, int]  # a topic id and a partition


class Page(NamedTuple):
    """See ``ReadJobStateReply``."""

    changes: list[Change]
    restarted: bool
    ends: tuple[int, ...]
    topics_version: int


class JobFeed:
    """The changes in one Paxos group."""

    def __init__(self, shell: Shell, group: int) -> None:
        self._shell = shell
        self._group = group
        self._token = 0

    async def check_access(self, partitions: Sequence[Numbered]) -> None:
        """Raise CorgiError if the job state of these partitions cannot be read."""
        _ = [page async for page in self.read(partitions, (), confirm=False)]

    async def read(
        self,
        partitions: Sequence[Numbered],
        fresh: Sequence[Numbered],
        *,
        confirm: bool,
        keep: Sequence[tuple[TopicId, int, int]] = (),
    ) -> AsyncIterator[Page]:
        """Yield the changes since the previous call, and the whole state of the ``fresh`` partitions.

        ``keep`` is as in ``ReadJobState``. Raises CorgiError, after which the next call starts again.
        """
        first = more = True
        while more:
            token, self._token = self._token, 0
            request = ReadJobState(self._group, tuple(partitions), tuple(fresh), token, confirm, keep=tuple(keep))
            reply, payload = await self._ask(request)
            if reply.restarted and not first:
                raise CorgiError("not-leader", "the leader changed while the job state was read")
            try:
                changes = job_state.decode_changes(payload)
            except msgspec.DecodeError, ValueError:
                raise CorgiError("malformed-frame", "the job state cannot be decoded") from None
            yield Page(changes, reply.restarted, reply.ends, reply.topics_version)
            self._token, first, more = reply.token, False, reply.more

    async def _ask(self, request: ReadJobState) -> tuple[ReadJobStateReply, bytes]:
        answer, payload = await ask_for_payload(self._shell, request, self._group, retryable_error)
        if (error := error_in(answer)) is not None:
            raise error
        if not isinstance(answer, ReadJobStateReply) or len(answer.ends) != len(request.partitions):
            raise CorgiError("malformed-frame", "unexpected response to ReadJobState")
        return answer, payload


async def write_entries(shell: Shell, group: int, entries: Sequence[JobEntry]) -> list[CorgiError | None]:
    """Apply entries in one Paxos group, and return the error of each. This never raises."""
    request = WriteJobState(tuple([(TopicId(entry.topic), entry.partition) for entry in entries]))
    try:
        reply = await ask_for(shell, request, WriteMirrorReply, group=group, payload=[job_state.encode(entries)])
    except CorgiError as error:
        return [error.copy()] * len(entries)
    return [error_from_number(number) if number else None for number, _ in reply.results]
