"""The ``SubmitChildren`` requests of one worker. The calls of several flows share one."""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.jobs.flows import Parent
from corgi.base.records import RecordFields, encode_batch
from corgi.client.flows.replay.gathering import Gathering
from corgi.client.results.watch import is_outage
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.flow_messages import SubmitChildren, SubmitChildrenReply


class Submission(NamedTuple):
    """The children of one flow for one partition. They take the fraction ``share`` of a request."""

    request: SubmitChildren
    group: int
    records: Sequence[RecordFields]
    share: float


_Waiting = tuple[Submission, asyncio.Future[SubmitChildrenReply]]


class Submissions:
    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._gathering = Gathering(shell.loop, self._send, 1)

    def submit(self, submission: Submission) -> asyncio.Future[SubmitChildrenReply]:
        """Return the part of the reply that is about these children."""
        request, done = submission.request, self._shell.loop.create_future()
        key = request.topic, request.partition, request.parent.topic, request.stores, request.handles
        self._gathering.add(key, (submission, done), submission.share)
        return done

    def close(self) -> None:
        self._gathering.close()

    async def _send(self, key: object, waiting: Sequence[_Waiting]) -> None:
        if not (waiting := [one for one in waiting if not one[1].done()]):
            return
        try:
            reply = await self._ask([submission for submission, _ in waiting])
        except CorgiError as error:
            for one in waiting:
                if len(waiting) > 1 and not is_outage(error):  # the others' children may be acceptable
                    await self._send(key, [one])
                elif not one[1].done():
                    one[1].set_exception(error.copy())
            return
        end = 0
        for submission, done in waiting:
            start, end = end, end + len(submission.records)
            if not done.done():
                done.set_result(replace(reply, offsets=reply.offsets[start:end]))

    async def _ask(self, submissions: Sequence[Submission]) -> SubmitChildrenReply:
        batch = encode_batch([record for one in submissions for record in one.records])
        parents: tuple[Parent, ...] = ()
        if len(submissions) > 1:
            parents = tuple([one.request.parent for one in submissions for _ in one.records])
        mark = min([one.request.mark for one in submissions])
        request = replace(submissions[0].request, length=len(batch), mark=mark, parents=parents)
        return await ask_for(self._shell, request, SubmitChildrenReply, group=submissions[0].group, payload=(batch,))
