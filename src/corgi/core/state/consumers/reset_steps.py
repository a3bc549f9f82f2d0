"""The steps of a consumer group's reset, each of which changes one cursor or settled set at most once (ADR 90).

A cursor or set stores the number of its last reset, and the coordinator gives the next reset a higher one. A number is
freed with its cursor or set, so the step's term is checked too:

1. A coordinator is cut off just after it has sent a step.
2. Its successor completes the reset. Later, the consumer group is deleted.
3. The link heals, and the step would create the settled set again.
"""

from collections.abc import Callable

import msgspec

from corgi.base import levels
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.core.state.commands import CoordinatorTerm, Natural
from corgi.core.state.consumers.consumer_groups import DELETE_IDLE_GROUPS
from corgi.core.state.consumers.cursors import NO_RESET, SETTLEMENT, CheckpointKey, CursorKey
from corgi.core.state.group_state import GroupState
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settlement_records import SettledKey


class ResetStep(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record of a command that appends a reset under ``key`` to `__checkpoints` (level 9).

    ``promised``: the reset has changed another partition of the topic, so a freeze does not refuse it (level 11).
    """

    key: CheckpointKey
    number: Natural
    term: CoordinatorTerm | None
    promised: bool = False


_decode_step = msgspec.msgpack.Decoder(ResetStep).decode


def stage_step(state: GroupState, step: ResetStep) -> Callable[[], None]:
    """Check a step, and return the function that stores its number after the append.

    Raises CorgiError "not-leader", "duplicate" or "too-many-groups".
    """
    named = step.key
    if state.cursors.coordinators.refuses(named.group, step.term):
        raise CorgiError("not-leader", "another coordinator has taken over")
    key = SettledKey(named.group, TopicId(named.topic), named.partition)
    if named.kind != SETTLEMENT:
        cursor_key = CursorKey(*key, named.slice)
        _check_order(step, state.cursors.reset_numbers.get(cursor_key, NO_RESET))
        return lambda: state.cursors.number_reset(cursor_key, step.number)
    present = state.settled.find(key)
    if present is not None:
        _check_order(step, present.reset_number)
    elif state.settled.is_full(key, state.level):  # the append's "overloaded" would be retried for ever
        raise CorgiError("too-many-groups", f"a partition has too many consumer groups; {DELETE_IDLE_GROUPS}")
    return lambda: _number_set(state, key, step.number)


def promised_partition(state: GroupState, step: Buffer) -> PartitionLog | None:
    """Return the partition of an encoded, valid step, if it is frozen and must accept the step nevertheless."""
    decoded = _decode_step(step)
    log = state.partitions.get((TopicId(decoded.key.topic), decoded.key.partition))
    is_promised = decoded.promised and state.level >= levels.PROMISED_RESETS
    return log if is_promised and log is not None and log.frozen else None


def _check_order(step: ResetStep, last_number: int) -> None:
    if step.number <= last_number:
        raise CorgiError("duplicate", "this reset or a later one has been applied")


def _number_set(state: GroupState, key: SettledKey, number: int) -> None:
    if (settled := state.settled.find(key)) is not None:
        state.settled.put(key, settled._replace(reset_number=number))
