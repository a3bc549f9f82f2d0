"""A learner's promise to keep its copy of a Paxos group until the change that adds it is decided.

It implements rule 31 (a learner promises to keep its copy).

A voter without a copy can recover only with a majority of the others. Without the promise:

1. The leader announces that it no longer wants the learner, and then that it does. Both announcements are delayed.
2. The learner's heartbeats, which have their own link, still show a complete copy. The leader adds it.
3. The first announcement arrives, and the new voter drops its copy.
4. If the group had one replica, or another is down, it now lacks a majority.

A promise names the leader's ballot, in which at most one change is chosen. A leader announces a ballot only after it
has applied its epoch record, so an announcement of a higher ballot shows the outcome, and ends the promise.

Invariant: a node drops no copy because of an announcement whose ballot is at most the one that it has promised.
"""

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, ballot_node
from corgi.base.ports import LogRecord, RecordKind
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.recovery.backfill import Backfill
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.core.paxos.node_messages import CopyKept, KeepCopy

OF_COPIES = GroupId(0xFFFD)  # the group field of a NODE record that holds promises, as (group, ballot)
_NEW, _REPEATED = Slot(1), Slot(0)  # its slot field: whether it answers a request, or begins a segment

_Promises = list[tuple[GroupId, Ballot]]
_decode = msgspec.msgpack.Decoder(_Promises).decode


class PromisedCopies:
    """Makes, stores and enforces this node's promises."""

    def __init__(self, ctx: NodeContext, local_groups: LocalGroups, backfill: Backfill) -> None:
        self._ctx = ctx
        self._local_groups = local_groups
        self._backfill = backfill
        self._ballots: dict[GroupId, Ballot] = {}

    def peer_handlers(self) -> PeerHandlers:
        return {KeepCopy: lambda sender, m, _: self.on_keep_copy(sender, m)}

    def on_keep_copy(self, sender: NodeId, message: KeepCopy) -> None:
        """Promise if the copy is complete; otherwise the leader asks again. Raises CorgiError "malformed-frame"."""
        if ballot_node(message.ballot) != sender:
            raise CorgiError("malformed-frame", "a node requested a promise in another node's ballot")
        if self._may_promise(self._ctx.groups[message.group], message.ballot):
            promises = [(message.group, message.ballot)]
            self._note(promises)
            self._ctx.wal.append(_record(promises, _NEW))
            self._ctx.count("copies_promised")

    def must_keep(self, group: GroupId, announced: Ballot) -> bool:
        """Return whether an announcement in this ballot may precede a change that this node has promised to await."""
        return announced <= self._ballots.get(group, 0)

    def dropped(self, group: GroupId) -> None:
        self._ballots.pop(group, None)

    # -- the local log -------------------------------------------------------------------------------------------------

    def records(self) -> list[LogRecord]:
        """Return the records that a new segment must repeat."""
        promises = [promise for promise in self._ballots.items() if promise[0] not in self._local_groups.absent]
        return [_record(promises, _REPEATED)] if promises else []

    def durable(self, record: LogRecord) -> None:
        for group, ballot in _decode(record.payload) if record.slot == _NEW else ():
            self._ctx.network.send(ballot_node(ballot), CopyKept(group, ballot))

    def recover(self, record: LogRecord) -> None:
        """Process a record from the startup scan. Raises CorgiError "log-damaged"."""
        try:
            self._note(_decode(record.payload))
        except (msgspec.DecodeError, ValueError) as error:
            raise CorgiError("log-damaged", f"the promise at {record.position} is malformed: {error}") from None

    def _may_promise(self, group: Group, ballot: Ballot) -> bool:
        if not group.replica.acceptor.voting:
            return False
        return group.id not in self._backfill.lacking() and not self._local_groups.may_differ(group, ballot)

    def _note(self, promises: _Promises) -> None:
        for group, ballot in promises:
            self._ballots[group] = max(ballot, self._ballots.get(group, ballot))


def _record(promises: _Promises, slot: Slot) -> LogRecord:
    return LogRecord(RecordKind.NODE, OF_COPIES, Ballot(0), slot, Slot(0), msgspec.msgpack.encode(promises))
