"""Share locks across a change of leader.

The log names the holder of each lock: the member, and the node that delivered the message. A Kafka client sends an
acknowledgement only to that node, and drops it if it knows that the node no longer leads. Neither may stall the key:

- The old leader forwards an acceptance. It applies only if the lock is still the one that this node granted.
- A member that reaches the new leader without having settled a message takes over its lock, and receives the message
  again at once. That does not count as a delivery, and no other member can get the message or its queue meanwhile.
"""

from collections.abc import Callable, Iterable

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.broker.queues.dispatch.timed_leases import member_number
from corgi.broker.queues.settlement.leasing import Terms
from corgi.broker.queues.settlement.settlements import submit_settlement
from corgi.broker.queues.shares.sessions import Share, ShareSession
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.core.state.queues.settled import ranges_of
from corgi.core.state.queues.settlement_records import SettledKey, Settlement


def take_over_locks(host: ServiceHost, share: Share, terms: Terms) -> None:
    """Have the leases that an earlier leader granted to a member delivered to it again."""
    for lease in share.leases:
        lease.attempts_max, lease.dead_reason, lease.member = terms.attempts_max, terms.dead_reason, terms.member
        share.unsent.update([offset for offset in lease.offsets if offset >= share.at.part.log.start])
    if share.unsent:
        host.count("share_locks_taken_over", len(share.unsent))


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
    holder = member_number(session.member, host.options.node)
    settlement = Settlement(ranges_of(offsets), by=session.by, holder=holder, if_locked=True)
    key = SettledKey(session.group, *partition)
    submit_settlement(host, group, key, settlement, lambda outcome: then(not outcome.error), Unfenced.GUARDED)
