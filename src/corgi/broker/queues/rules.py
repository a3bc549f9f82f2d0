"""The permissions and audit entries of the requests about queues and their jobs."""

from msgspec.structs import replace

from corgi.base.auth.access import Operation
from corgi.base.support.offset_ranges import ranges_of
from corgi.base.topics.part_names import dead_topic
from corgi.broker.access.appends import may_append_all
from corgi.broker.access.check import Check, Narrowed
from corgi.broker.access.entries import Entry, NameOf, detail
from corgi.broker.access.permissions import consumes
from corgi.wire import queue_messages as q
from corgi.wire import steering_messages as s


def may_work(check: Check, message: q.Work, payload: memoryview) -> Narrowed | None:
    """A worker that may not cause its dead-letter topic to be created leaves its last attempts to the next consumer."""
    consumes(check, message, payload)
    if message.attempts_max and check.caller.queue is None:
        name = dead_topic(check.name_of(message.topic), message.group)
        check.authority.letters.learn(name, message.group)
        if not check.caller.permits_letter_topic(q.Work.__name__, name):
            return Narrowed(replace(message, attempts_max=0))
    return None


def may_settle(check: Check, message: q.SettleMessages, payload: memoryview) -> Narrowed | None:
    consumes(check, message, payload)
    if (message.dead or message.attempts_max) and check.caller.queue is None:  # the broker may create the topic
        name = dead_topic(check.name_of(message.topic), message.group)
        check.authority.letters.learn(name, message.group)
        check.letter_topic(name, reserve=bool(message.dead))
    return may_append_all(check, message, "results", payload)


def may_count(check: Check, message: q.CountQueues, _: memoryview) -> None:
    check.topic_id(Operation.READ if message.paused_keys else Operation.DESCRIBE, message.topic)
    check.group(Operation.DESCRIBE, message.group)


def may_purge(check: Check, message: q.PurgeQueues, payload: memoryview) -> None:
    consumes(check, message, payload)
    if message.timers:  # they belong to all consumer groups
        check.manages(message.topic)


def audit_purge(request: q.PurgeQueues, name_of: NameOf) -> Entry | None:
    if request.before < 0:
        return None  # it only asks where the purge will end
    action = "purge-timers" if request.timers else "purge-queues"
    return action, request.group, detail(topic=name_of(request.topic), partition=request.partition)


def audit_control(request: q.ControlQueues, name_of: NameOf) -> Entry:
    change = request.change
    if change.paused is None:
        action = "limit-queues" if change.limits else "create-group"
    elif change.paused:
        action = "pause-queues"
    else:
        action = "resume-queues"
    key = None if change.key is None else change.key.decode(errors="replace")
    where = detail(topic=name_of(request.topic), partition=request.partition, key=key, **change.limits)
    return action, request.group, where


def audit_key_limit(request: q.LimitKey, name_of: NameOf) -> Entry:
    key, limits = request.change.key.decode(errors="replace"), request.change.limits
    where = detail(topic=name_of(request.topic), partition=request.partition, key=key, **limits)
    return "limit-queues", request.group, where


def audit_cancel(request: s.CancelJob, name_of: NameOf) -> Entry:
    where = detail(topic=name_of(request.topic), partition=request.partition, offset=request.offset)
    return "cancel-job", request.group, where


def may_cancel_tasks(check: Check, message: s.CancelTasks, payload: memoryview) -> None:
    consumes(check, message, payload)
    if message.timers:  # they belong to all consumer groups
        check.topic_id(Operation.WRITE, message.topic)


def audit_cancel_tasks(request: s.CancelTasks, name_of: NameOf) -> Entry | None:
    if request.before < 0:
        return None  # it only asks where the cancellation will end
    action = "cancel-timers" if request.timers else "cancel-jobs"
    name = request.name.decode(errors="replace")
    return action, request.group, detail(topic=name_of(request.topic), partition=request.partition, task=name)


def audit_expedite(request: s.ExpediteJobs, name_of: NameOf) -> Entry:
    topic = name_of(request.topic)
    if request.onward:
        return (
            "run-jobs-now",
            request.group,
            detail(topic=topic, partition=request.partition, from_offset=request.first),
        )
    return "run-job-now", request.group, detail(topic=topic, partition=request.partition, offset=request.first)


def audit_settlement(request: q.SettleMessages, topic: str) -> Entry:
    """Return the entry of a request that purges or reopens messages. Other settlements are not audited."""
    action = "reopen-messages" if request.reopened else "purge-messages"
    ranges = ranges_of(request.reopened or request.done)
    offsets = " ".join([str(first) if end == first + 1 else f"{first}-{end - 1}" for first, end in ranges])
    return action, request.group, detail(topic=topic, partition=request.partition, offsets=offsets)
