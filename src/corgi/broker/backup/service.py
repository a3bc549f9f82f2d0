"""The service that handles backup requests, and connects the coordinator, the leaders and the exports of a cut.

It costs nothing while idle: the node calls ``proceed`` and ``expire`` only while it is ``busy``. It sets no timer,
because the heartbeats make ``expire`` frequent enough.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import override

from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import admin_only
from corgi.broker.backup.barriers import CutBarriers
from corgi.broker.backup.coordinator import CutCoordinator
from corgi.broker.backup.exports import Export, Exports, Found
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.replication.submitter import Submitter
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.broker.service.service import Service
from corgi.core.paxos.node_messages import CutReply, CutRequest
from corgi.core.state.outcomes import Outcome
from corgi.wire.backup_messages import (
    CutAccess,
    ReadCut,
    ReadCutReply,
    ResumeRestored,
    ResumeRestoredReply,
    TakeCut,
    TakeCutReply,
)

READS_MAX = 64  # concurrent reads, for all clients


class Backups(Service):
    """Serves backups. It is built by the node, because it works on the replicas themselves."""

    def __init__(
        self,
        ctx: NodeContext,
        submitter: Submitter,
        exports: Exports,
        linked: Callable[[NodeId], bool],
    ) -> None:
        self._ctx = ctx
        self._submitter = submitter
        self._exports = exports
        self._barriers = CutBarriers(ctx, exports, self._send)
        self._coordinator = CutCoordinator(ctx, linked, self._send)
        self._local: deque[CutRequest | CutReply] = deque()  # messages from this node to itself
        self._reads = 0
        self.busy = False

    @override
    def discard(self) -> None:
        self._reads = 0

    @override
    def gauges(self) -> dict[str, float]:
        return {
            "backup_exports": len(self._exports.open),
            "backup_pause_max_s": round(self._barriers.pause_max_s, 6),
            "restore_paused_groups": sum(
                group.is_serving and group.machine.backups.paused for group in self._ctx.groups
            ),
        }

    # -- cuts ----------------------------------------------------------------------------------------------------------

    def peer_handlers(self) -> PeerHandlers:
        return {
            CutRequest: lambda sender, m, _: self.received(sender, m),
            CutReply: lambda sender, m, _: self.received(sender, m),
        }

    def received(self, sender: NodeId, message: CutRequest | CutReply) -> None:
        """Handle a message from a coordinator or a leader."""
        self.busy = True
        if isinstance(message, CutRequest):
            self._barriers.on_request(sender, message)
        else:
            self._coordinator.on_reply(sender, message)

    def _send(self, node: NodeId, message: CutRequest | CutReply) -> None:
        if node == self._ctx.options.node:
            self._local.append(message)
        else:
            self._ctx.network.send(node, message)

    def proceed(self) -> None:
        """Take the steps that this iteration's events allow."""
        self._barriers.report()
        while self._local:
            self.received(self._ctx.options.node, self._local.popleft())
        self.busy = bool(self._barriers.pending or self._coordinator.requests or self._exports.open)

    def expire(self, now: float) -> None:
        """Start the attempts that are due, and end whatever has timed out."""
        self._barriers.expire(now)
        self._coordinator.advance(now)
        self._exports.advance(now)

    # -- requests ------------------------------------------------------------------------------------------------------

    @handles(
        TakeCut,
        permission=admin_only,
        audit=lambda *_: ("create-backup", "", ""),
    )
    def _take(self, client: ClientSession, correlation: int, message: TakeCut) -> None:
        def done(result: TakeCutReply | CorgiError) -> None:
            failed = isinstance(result, CorgiError)
            reply = TakeCutReply(result.kind.number, result.message) if isinstance(result, CorgiError) else result
            self._ctx.count("backup_cuts_failed", failed)
            if not client.closed:
                client.reply(correlation, reply)

        self._coordinator.take(client, message, done)
        self.busy = True

    @handles(ReadCut, permission=admin_only)  # a backup contains all messages and credentials
    def _read(self, client: ClientSession, correlation: int, message: ReadCut) -> None:
        if message.access == CutAccess.RELEASE:
            self._exports.release(message.cut)
            client.reply(correlation, ReadCutReply(0))
            return
        export = self._exports.find(message.cut, message.group)
        if message.access == CutAccess.KEEP:
            client.reply(correlation, ReadCutReply(0))
            return
        if self._reads >= READS_MAX:
            raise CorgiError("overloaded", f"this node is already serving {READS_MAX} reads for backups")
        answer = partial(self._answer, client, correlation, export, message)
        if message.access == CutAccess.VALUES:
            self._exports.read_values(export, message.slots, answer)
        elif export.waiting is None:
            answer(export.snapshot_from(message.offset))
        else:
            export.waiting.append(lambda: answer(export.snapshot_from(message.offset)))
        self._reads += 1  # only now, because an invalid request raises

    def _answer(
        self, client: ClientSession, correlation: int, export: Export, message: ReadCut, found: Found | CorgiError
    ) -> None:
        self._reads -= 1
        if export.ended:
            found = self._exports.gone(export.group)
        if client.closed:
            return
        if isinstance(found, CorgiError):
            client.reply(correlation, ReadCutReply(found.kind.number, found.message))
            return
        lengths = tuple(map(len, found))
        self._ctx.count("backup_bytes", sum(lengths))
        if message.access == CutAccess.VALUES:
            client.reply(correlation, ReadCutReply(0, lengths=lengths), found)
        else:
            client.reply(correlation, ReadCutReply(0, size=export.size), [b"".join(found)])

    @handles(
        ResumeRestored,
        permission=admin_only,
        audit=lambda *_: ("resume-restored", "", ""),
    )
    async def _resume(self, client: ClientSession, message: ResumeRestored) -> ResumeRestoredReply:
        patience_s = timeout_s(message.timeout_ms)
        commands = []
        memory = [self._ctx.groups[number] for number in self._ctx.options.memory]
        paused = [one.id for one in memory if not one.is_gated and (one.machine.backups.paused or not one.is_serving)]
        for group in (*self._ctx.options.durable, *paused):
            command: Future[None] = Future()
            commands.append(command)
            self._submitter.submit(
                group,
                CommandKind.RESUME,
                b"",
                partial(_finish, command),
                timeout_s=patience_s,
                frees_space=True,
                fence=Unfenced.REQUEST,
            )
        await all_done(commands)
        return ResumeRestoredReply(0, "")


def _finish(command: Future[None], outcome: Outcome) -> None:
    command.finish(outcome.error, outcome.detail)
