"""The refusals that keep Kafka's consumers from repeating what the SDK's workers have finished.

A worker can finish messages after an unfinished one, and commits those as ranges. Kafka's protocol has only the offset.

A join is refused beside a member of the other kind. A new coordinator does not know the kinds of members until it has
heard from them, so the rule that matters is the other one: a Kafka consumer is never given a cursor with ranges.
"""

from corgi.base.errors import CorgiError
from corgi.broker.consumers.group import ConsumerGroup, KafkaHeartbeat
from corgi.wire.group_messages import GroupHeartbeat


def check_mix(group: ConsumerGroup, joining: GroupHeartbeat) -> None:
    """Raise "inconsistent-protocol" if a new member would share a topic with one whose progress it cannot follow.

    If all of those have lost their connections, raise "unsettled" until they have timed out.
    """
    is_kafka = isinstance(joining, KafkaHeartbeat)
    if not (is_kafka or joining.out_of_order):
        return
    unlike = [member for member in group.members.values() if (member.out_of_order if is_kafka else member.is_kafka)]
    topics = frozenset(joining.topics)
    unlike = [member for member in unlike if not topics.isdisjoint(member.stored.topics)]
    if not unlike:
        return
    if all(member.session is None for member in unlike):
        raise CorgiError("unsettled", f"the previous members of {group.name!r} have not timed out yet")
    raise CorgiError(
        "inconsistent-protocol",
        f"the consumer group {group.name!r} cannot mix Kafka's consumers with workers that finish messages out of"
        ' order, because those would be repeated; run the workers with order="partition", or stop one kind first',
    )


def finished_ahead(group: str, topic: str, partition: int) -> CorgiError:
    """Return the refusal of a Kafka consumer that would start at a cursor with ranges."""
    return CorgiError(
        "inconsistent-protocol",
        f"workers of the consumer group {group!r} have finished messages after an unfinished one in"
        f" {topic}/{partition}, which Kafka's consumers would repeat; run a worker until that message is finished,"
        " or choose an offset with: corgi group reset",
    )
