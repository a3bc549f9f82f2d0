"""A client that takes cuts for backups throughout a run, reads them slowly, and checks them against the votes.

A cut must be the state of all groups at one instant. A read may fail because of a fault, but must never return a wrong
value or find that a value was freed.
"""

import math
from typing import override

from corgi.base import errors
from corgi.base.batches.objects import is_object
from corgi.base.cluster.command import Buffer
from corgi.base.ids import Slot
from corgi.lab.sim.clients.client import Client
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.sessions import SimSession
from corgi.lab.sim.cluster import Cluster
from corgi.lab.sim.world import World
from corgi.server.backup.layout import decode_state, live_slots
from corgi.wire.backup_messages import READ_SLOTS_MAX, CutAccess, CutPart, ReadCut, ReadCutReply, TakeCut, TakeCutReply
from corgi.wire.messages import WireMessage

SHARE = 0.1  # of the seeds take cuts
INTERVAL_S = 1.0
TIMEOUT_MS = 1_000
READ_AFTER_S = 1.5  # so that retention and compaction drop values first


def wanted(world: World, asked: bool | None) -> bool:
    """Return whether a run takes cuts. With ``asked`` None the seed decides."""
    return world.stream("backups").random() < SHARE if asked is None else asked


class BackupClient(Client):
    """Requests a cut about once a second."""

    def __init__(self, context: RunContext, cluster: Cluster) -> None:
        super().__init__(context, "backup")
        self._cluster = cluster

    @override
    def start(self) -> None:
        super().start()
        self._tick()

    def _tick(self) -> None:
        if self.context.producing:
            self.world.after(INTERVAL_S * (0.5 + self.chance.random()), self._tick)
            self.ask(TakeCut(TIMEOUT_MS, self.chance.choice((5, 80, 80, 300))), b"", self._taken)

    def _taken(self, reply: WireMessage | None, _: bytes) -> None:
        if not isinstance(reply, TakeCutReply) or reply.error:
            return
        self._cluster.count("backup_cuts")
        last = max(self._chosen_as(part, part.slot) for part in reply.parts)
        for part in reply.parts:
            self.context.tally.judge("backup-inconsistent")
            if self._chosen_as(part, part.slot + 1) < last:
                text = f"group {part.group} chose slot {part.slot + 1} before the last slot of the cut {reply.parts}"
                self.context.violate("backup-inconsistent", text)
            reader = _PartReader(self.context, self._cluster, reply, part)
            self.world.after(READ_AFTER_S * self.chance.random(), reader.start)

    def _chosen_as(self, part: CutPart, slot: int) -> float:
        ballots = self._cluster.ledger.votes.slots.get((part.group, Slot(slot)))
        return math.inf if ballots is None else ballots.chosen_as


class _PartReader:
    """Reads one group of a cut on its own connection, and gives up at the first fault."""

    def __init__(self, context: RunContext, cluster: Cluster, taken: TakeCutReply, part: CutPart) -> None:
        self._context = context
        self._cluster = cluster
        self._taken = taken
        self._part = part
        self.name = f"backup-{part.group}"
        self._snapshot = b""
        self._slots: list[Slot] = []

    def start(self) -> None:
        if (session := self._context.connections.connect(self._part.node, self)) is not None:
            self._ask(session, CutAccess.SNAPSHOT)

    def _ask(self, session: SimSession, access: CutAccess) -> None:
        slots = tuple(self._slots[:READ_SLOTS_MAX])
        session.request(ReadCut(self._taken.cut, self._part.group, int(access), len(self._snapshot), slots), b"")

    def answered(self, session: SimSession, correlation: int, reply: WireMessage, payload: bytes) -> None:
        if not isinstance(reply, ReadCutReply) or reply.error:
            if getattr(reply, "error", 0) == errors.INVALID_ARGUMENT:
                self._context.violate("backup-incomplete", f"node {session.node} freed a value of a cut: {reply}")
            session.close()
            return
        if reply.lengths:
            self._check_values(reply.lengths, payload)
        else:
            self._snapshot += payload
            if len(self._snapshot) < reply.size:
                self._ask(session, CutAccess.SNAPSHOT)
                return
            first_groups = self._taken.groups + self._taken.memory_groups
            state = decode_state(self._snapshot, self._part.group, self._part.slot, first_groups)
            self._slots = sorted(live_slots(state))
        if self._slots:
            self._ask(session, CutAccess.VALUES)
        else:
            self._cluster.count("backup_groups_read")
            session.close()

    def _check_values(self, lengths: tuple[int, ...], payload: bytes) -> None:
        at = 0
        for slot, length in zip(self._slots, lengths, strict=False):
            self._context.tally.judge("backup-incomplete", bool(length))
            if is_object(slot) and not length:
                self._context.violate("backup-incomplete", f"object {slot:x} of a cut was deleted")
            if length and payload[at : at + length] != self._expected(slot):
                self._context.violate("backup-incomplete", f"slot {slot} of group {self._part.group} has another value")
            at += length
        del self._slots[: len(lengths)]

    def _expected(self, slot: Slot) -> Buffer | None:
        if is_object(slot):
            return self._cluster.chunks.value(self._part.group, slot)
        return self._cluster.ledger.votes.slots[self._part.group, slot].value

    def pushed(self, session: SimSession, message: WireMessage, payload: bytes) -> None: ...

    def disconnected(self, session: SimSession) -> None: ...
