"""The writes of a reset.

A cursor is first revoked by an OWNER command that has no member and the next owner epoch. Its checkpoint is then
written under that epoch, so a concurrent transfer makes it fail. A settled set needs one record.
"""

from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, Offset, TopicId
from corgi.base.jobs.settlements import Cause
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.changes import COMMANDS_COST, all_applied
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S
from corgi.broker.consumers.records import StoredReset
from corgi.broker.consumers.terms import Term
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.steps import in_steps
from corgi.broker.service.waits import failure_of, stepwise, write
from corgi.core.state.commands import Owner
from corgi.core.state.consumers.cursors import CheckpointRecord, CursorKey, encode_checkpoint
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement

ROUND_UNITS_MAX = 64  # reset together, so that applying their commands does not block the event loop

# Appends a batch to `__checkpoints`, unless this reset has already changed that cursor or settled set.
AppendOnce = Callable[[GroupId, bytes], Coroutine[Any, None, None]]


class Target(NamedTuple):
    """The offset to which a cursor or settled set is reset."""

    key: CursorKey | SettledKey
    offset: Offset

    @property
    def unit(self) -> Unit:
        return self.key.topic, self.key.partition, self.key.slice if isinstance(self.key, CursorKey) else 0


def units_of(reset: StoredReset) -> list[Unit]:
    """Return the units that no member may have during a reset."""
    units = [(topic, partition, slice_) for topic, partition, _ in reset.cursors for slice_ in range(reset.slices)]
    return units + [(topic, partition, 0) for topic, partition, _ in reset.sets]


def targets_of(reset: StoredReset) -> Iterator[Target]:
    for topic, partition, offset in reset.cursors:
        for slice_ in range(reset.slices):
            yield Target(CursorKey(reset.group, topic, partition, slice_), offset)
    for topic, partition, offset in reset.sets:
        yield Target(SettledKey(reset.group, topic, partition), offset)


def first_targets(reset: StoredReset) -> dict[TopicId, Target]:
    """Return one target in each topic, the same at every call."""
    cursors = [
        Target(CursorKey(reset.group, topic, partition, 0), offset) for topic, partition, offset in reset.cursors
    ]
    sets = [Target(SettledKey(reset.group, topic, partition), offset) for topic, partition, offset in reset.sets]
    return {target.key.topic: target for target in reversed(cursors + sets)}


def rounds_of(targets: Iterable[Target]) -> Iterator[list[Target]]:
    remaining = iter(targets)
    while part := list(islice(remaining, ROUND_UNITS_MAX)):
        yield part


async def write_round(
    host: ServiceHost, term: Term, targets: Sequence[Target], append_once: AppendOnce
) -> dict[Target, CorgiError]:
    """Write the targets whose partitions still exist, and return the error of each that has failed."""
    units = [target.unit for target in targets if _exists(host, target)]
    if not await term.owners.refresh(targets[0].key.group, units):  # it also fences the earlier terms
        return dict.fromkeys(targets, CorgiError("no-quorum", "a Paxos group of the reset does not answer"))
    writes: dict[Target, Future[None]] = {}

    def start(target: Target) -> int:
        if _exists(host, target):
            writes[target] = host.driver.start(_write(host, term, target, append_once))
        return COMMANDS_COST

    await stepwise(host, in_steps(targets, start))
    failures = {target: await failure_of(written) for target, written in writes.items()}
    return {target: failure for target, failure in failures.items() if failure is not None}


async def append(host: ServiceHost, number: GroupId, batch: bytes, records: Sequence[tuple[int, bytes]]) -> None:
    """Append a batch to `__checkpoints`, unless one of the command's ``records`` shows that it is a repetition."""
    body = encode_data([(CHECKPOINTS, int(number), batch)], (), records)
    written = write(host, number, CommandKind.DATA, body, timeout_s=SUBMIT_TIMEOUT_S, fence=Unfenced.REQUEST)
    failure = await failure_of(written)
    if failure is not None and failure.code != "duplicate":
        raise failure


def _exists(host: ServiceHost, target: Target) -> bool:
    topic = host.meta.topics.by_id.get(target.key.topic)
    return topic is not None and target.key.partition < topic.partitions


async def _write(host: ServiceHost, term: Term, target: Target, append_once: AppendOnce) -> None:
    key, offset = target
    number = host.meta.topics.group_of(key.topic, key.partition)
    if isinstance(key, SettledKey):
        settlement = Settlement(cause=Cause.RESET, reset=offset)
        await append_once(number, encode_settlement(key, settlement, host.wall_ms()))
        return
    epoch = term.owners.get(key.group, target.unit).owner_epoch + 1
    revocation = host.driver.start(term.owners.transfer(number, Owner(*key, epoch, ""), SUBMIT_TIMEOUT_S))
    batch = encode_checkpoint(key, CheckpointRecord(epoch, "", offset, reset=True), host.wall_ms())
    await all_applied([revocation, host.driver.start(append_once(number, batch))])
