"""The permissions, filters and audit entries of the requests about timers and schedules."""

from msgspec.structs import replace

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.base.ids import TopicId
from corgi.broker.access.appends import admitted
from corgi.broker.access.check import Check, Narrowed
from corgi.broker.access.entries import Entry, NameOf, detail
from corgi.broker.access.permissions import consumes
from corgi.wire.dedup_messages import FreeDedupId, PublishOnce
from corgi.wire.delay_messages import CancelTimer, ListTimers
from corgi.wire.schedule_messages import ChangeSchedule, ListSchedules, ListSchedulesReply
from corgi.wire.steering_messages import FireTimers
from corgi.wire.together_messages import PublishTogether


def may_list(check: Check, message: ListTimers | ListSchedules, _: memoryview) -> Narrowed | None:
    """Restrict the request, because a total or a limited list could not be filtered afterwards.

    A publisher may look up a schedule by its name, which the SDK does to put or delete it.
    """

    def publishes(topic: TopicId) -> bool:
        return isinstance(message, ListSchedules) and bool(message.name) and check.sees(topic, Operation.WRITE)

    for topic in message.topics or ():
        if not publishes(topic):
            check.topic_id(Operation.READ, topic)
    if message.topics is not None or check.caller.unfiltered:
        return None
    topics = [topic for topic in check.topics.by_id if check.sees(topic, Operation.READ) or publishes(topic)]
    return Narrowed(replace(message, topics=tuple(topics)))


def may_publish_once(check: Check, message: PublishOnce, payload: memoryview) -> Narrowed | None:
    """Require Write. A consumer may store its dead letters this way, which are then marked, but may not delay any."""
    if message.settled_for is not None:
        check.topic_id(Operation.READ, message.topic)
    for group in message.settled_for or ():
        check.group(Operation.READ, group)
    if max(message.due_ms, message.delay_ms) >= 0:
        check.topic_id(Operation.WRITE, message.topic)
    elif check.appends(message.topic):
        batch = admitted(check.caller, payload, check.topics.by_id[message.topic])
        return Narrowed(replace(message, length=len(batch)), memoryview(batch))
    return None


def may_publish_together(check: Check, message: PublishTogether, _: memoryview) -> None:
    for batch in message.batches:
        check.topic_id(Operation.WRITE, batch.topic)


def may_fire(check: Check, message: FireTimers, payload: memoryview) -> None:
    check.topic_id(Operation.WRITE, message.topic)
    if message.group:
        consumes(check, message, payload)


def visible_schedules(check: Check, reply: ListSchedulesReply) -> ListSchedulesReply:
    """Of other users' schedules, show the owner only with Describe on the cluster, and the message only with Read."""
    lists_users = check.caller.may(Operation.DESCRIBE, Kind.CLUSTER, CLUSTER_NAME)
    schedules = []
    for schedule in reply.schedules:
        own = schedule.owner is not None and schedule.owner.user in check.caller.entries
        shown = schedule if own or lists_users else replace(schedule, owner=None)
        if not own and not check.sees(schedule.topic, Operation.READ):
            shown = replace(shown, key=None, value=None, headers=(), truncated=False)
        schedules.append(shown)
    return replace(reply, schedules=tuple(schedules))


def audit_cancel(request: CancelTimer, name_of: NameOf) -> Entry | None:
    if request.find:
        return None
    return "cancel-timer", name_of(request.topic), detail(partition=request.partition, timer=request.id.hex())


def audit_fire(request: FireTimers, name_of: NameOf) -> Entry | None:
    if request.before < 0:
        return None  # it only asks which timers exist
    if request.id is None:
        return "fire-timers", name_of(request.topic), detail(partition=request.partition)
    return "fire-timer", name_of(request.topic), detail(partition=request.partition, timer=request.id.hex())


def audit_free(request: FreeDedupId, name_of: NameOf) -> Entry | None:
    if request.holder is None:
        return None  # it only asks whether the ID is in use
    dedup_id = request.dedup_id.decode(errors="replace")
    return "free-dedup-id", name_of(request.topic), detail(partition=request.partition, dedup_id=dedup_id)


def audit_schedule(request: ChangeSchedule, name_of: NameOf) -> Entry:
    if not request.length:
        return "delete-schedule", request.name, detail(topic=name_of(request.topic))
    return "put-schedule", request.name, detail(topic=name_of(request.topic), cron=request.cron, zone=request.zone)
