"""Taking a cut of a running cluster and reading it from the nodes that export it."""

import asyncio
import contextlib
from collections.abc import Sequence

from corgi.base.cluster.command import check_value
from corgi.base.errors import CorgiError
from corgi.base.ids import Slot
from corgi.client.core.links import Answer
from corgi.client.transport.requests import ask_for, error_in
from corgi.client.transport.shell import Shell
from corgi.wire.backup_messages import (
    READ_SLOTS_MAX,
    CutAccess,
    CutPart,
    ReadCut,
    ReadCutReply,
    ResumeRestored,
    ResumeRestoredReply,
    TakeCut,
    TakeCutReply,
)

CUT_S = 30.0
READ_S = 600.0  # only for a hung disk: the link to a dead node is closed, and a slow read must not cost the cut
RELEASE_S = 2.0
KEEP_S = 10.0  # well within the nodes' lease
LINK_POLLS, LINK_POLL_S = 20, 0.05  # a new client may still be connecting to the node


async def resume_restored(shell: Shell) -> None:
    """Resume retention and timers in a restored cluster."""
    await ask_for(shell, ResumeRestored(), ResumeRestoredReply)


class Cut:
    """One cut. Reads raise CorgiError "backup-interrupted" if a new cut may succeed."""

    def __init__(self, shell: Shell, taken: TakeCutReply) -> None:
        self._shell = shell
        self.taken = taken
        self._nodes = {part.node: part for part in taken.parts}.values()

    @classmethod
    async def take(cls, shell: Shell, pause_ms: int) -> Cut:
        """Take a cut. Raises CorgiError "backup-cut-failed", "no-quorum" or "unsupported-version"."""
        request = TakeCut(round(CUT_S * 1000), pause_ms, memory=True)
        return cls(shell, await ask_for(shell, request, TakeCutReply, timeout_s=CUT_S + 5))

    async def snapshot(self, part: CutPart) -> bytes:
        """Return a group's snapshot."""
        content = bytearray()
        while True:
            reply, payload = await self._ask(part, CutAccess.SNAPSHOT, offset=len(content))
            content += payload
            if len(content) >= reply.size or not payload:
                return bytes(content)

    async def values(self, part: CutPart, slots: Sequence[Slot]) -> list[memoryview]:
        """Return the verified values of the first slots, at least one. A value that the cluster has lost is empty.

        Raises CorgiError "object-unavailable" if the first slot is an object that cannot be read just now.
        """
        reply, payload = await self._ask(part, CutAccess.VALUES, slots=tuple(slots[:READ_SLOTS_MAX]))
        if not 0 < len(reply.lengths) <= len(slots) or sum(reply.lengths) != len(payload):
            raise CorgiError("malformed-frame", f"node {part.node} sent values that were not requested")
        found, at = [], 0
        for length in reply.lengths:
            found.append(memoryview(payload)[at : at + length])
            at += length
            if length:
                check_value(found[-1])
        return found

    async def keep(self) -> None:
        """Extend the lease on every node until cancelled. A lost export is noticed when it is read."""
        while True:
            await asyncio.sleep(KEEP_S)
            await asyncio.gather(*[self._ask(part, CutAccess.KEEP) for part in self._nodes], return_exceptions=True)

    async def release(self) -> None:
        """Let the reachable nodes free what they keep for this cut. On the others, the lease expires."""
        parts = [part for part in self._nodes if part.node in self._shell.core.routing.links]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RELEASE_S):
                await asyncio.gather(*[self._ask(part, CutAccess.RELEASE) for part in parts], return_exceptions=True)

    async def _ask(
        self, part: CutPart, access: CutAccess, *, offset: int = 0, slots: tuple[Slot, ...] = ()
    ) -> tuple[ReadCutReply, bytes]:
        shell = self._shell
        future: asyncio.Future[tuple[Answer, bytes]] = shell.loop.create_future()

        def done(answer: Answer, payload: memoryview) -> None:
            if not future.done():
                future.set_result((answer, bytes(payload)))

        link = None
        for _ in range(LINK_POLLS):
            if (link := shell.core.routing.links.get(part.node)) is not None:
                break
            await asyncio.sleep(LINK_POLL_S)
        if link is None:
            raise CorgiError(
                "backup-interrupted", f"node {part.node}, which has Paxos group {part.group}, is unreachable"
            )
        link.request(ReadCut(self.taken.cut, part.group, int(access), offset, slots), (), done)
        shell.wake()
        try:
            answer, payload = await asyncio.wait_for(future, READ_S)
        except TimeoutError:
            raise CorgiError("backup-interrupted", f"node {part.node} did not answer in {READ_S:.0f} s") from None
        error = answer if isinstance(answer, CorgiError) else error_in(answer)
        if error is not None and (error.retryable or error.code == "outcome-unknown"):
            raise CorgiError("backup-interrupted", f"reading from node {part.node} failed: {error.message}")
        if error is not None:
            raise error
        if not isinstance(answer, ReadCutReply):
            raise CorgiError("malformed-frame", f"unexpected response of type {type(answer).__name__}")
        return answer, payload
