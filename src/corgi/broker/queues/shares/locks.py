"""Share locks across a change of leader, from feature level 4 on.

The log names the holder of each lock: the member, and the node that delivered the message. A Kafka client sends an
acknowledgement only to that node, and drops it if it knows that the node no longer leads. Neither may stall the key:

- The old leader forwards an acceptance. It applies only if the lock is still the one that this node granted.
- A member that reaches the new leader without having settled a message takes over its lock, and receives the message
  again at once. That does not count as a delivery, and no other member can get the message or its queue meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from xxhash import xxh3_64_intdigest

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.broker.queues.settlement.settlements import submit_settlement
from corgi.broker.queues.shares.sessions import Share, ShareSession
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.state.retry_table import HOLDER_NODE_BITS
from corgi.state.settled import SettledKey, Settlement, ranges_of

_MEMBER_BITS = 47


def holder_of(host: ServiceHost, group: GroupId, session: ShareSession) -> int:
    """Return the holder of the locks that this node grants to a member, or 0 if the log cannot record it."""
    if host.groups[group].level < levels.FENCED_WRITES:
        return 0
    return _member_number(session) << HOLDER_NODE_BITS | host.options.node


def _member_number(session: ShareSession) -> int:
    return xxh3_64_intdigest(session.member.encode()) >> 64 - _MEMBER_BITS


def take_over_locks(host: ServiceHost, share: Share) -> None:
    """Give a member that has just attached the locks that an earlier leader granted to it."""
    work, member = share.at, _member_number(share.session)
    now, now_ms = host.clock.now(), work.elapsed_ms()
    own = sorted(
        (lock.not_before_ms, Offset(offset))
        for offset, lock in work.dispatch.settled.tries.locks(now_ms)
        if lock.holder >> HOLDER_NODE_BITS == member
        and offset >= work.part.log.start
        and not work.dispatch.leases.taker_of(offset)
    )
    for until_ms, offset in own:
        share.locks[offset] = now + (until_ms - now_ms) / 1000
        share.unsent.add(offset)
    if own:
        host.count("share_locks_taken_over", len(own))
        work.dispatch.keep(share, list(share.locks))


def forward_acceptance(
    host: ServiceHost,
    session: ShareSession,
    partition: tuple[TopicId, int],
    offsets: Iterable[Offset],
    then: Callable[[bool], None],
) -> None:
    """Settle messages through whichever node leads now. ``then`` receives whether that succeeded."""
    try:
        group = host.meta.topics.group_of(*partition)
    except CorgiError:
        then(False)
        return
    if holder := holder_of(host, group, session):
        settlement = Settlement(ranges_of(offsets), by=session.by, holder=holder, if_locked=True)
        key = SettledKey(session.group, *partition)
        submit_settlement(host, group, key, settlement, lambda outcome: then(not outcome.error), Unfenced.GUARDED)
    else:
        then(False)
