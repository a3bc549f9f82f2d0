"""The permissions of subscriptions and of a mirror's requests."""

from corgi.base.auth.access import Operation
from corgi.base.ids import TopicId
from corgi.broker.access.check import Check
from corgi.wire import messages as m
from corgi.wire.job_state_messages import ReadJobState, WriteJobState
from corgi.wire.mirror_messages import DescribeMirror, WriteMirror


def may_subscribe(check: Check, message: m.Subscribe, _: memoryview) -> None:
    check.topic_id(Operation.READ, message.topic)
    if message.group:
        check.group(Operation.READ, message.group)


def may_write_mirror(check: Check, message: WriteMirror, _: memoryview) -> None:
    """Require Alter as well as Write, because an entry can also delete messages and stop the mirror."""
    for entry in message.entries:
        check.mirrors(TopicId(entry.topic))
    for name in {cursor.group for entry in message.entries for cursor in entry.cursors}:
        check.group(Operation.READ, name)


def may_describe_mirror(check: Check, message: DescribeMirror, _: memoryview) -> None:
    check.topic_ids(Operation.DESCRIBE, message.partitions)
    for name in message.groups:
        check.group(Operation.DESCRIBE, name)


def may_read_job_state(check: Check, message: ReadJobState, _: memoryview) -> None:
    """Require Alter as well as Read, because delayed messages are unpublished. The handler hides consumer groups."""
    check.topic_ids(Operation.READ, message.partitions)
    check.topic_ids(Operation.ALTER, message.partitions)


def may_write_job_state(check: Check, message: WriteJobState, _: memoryview) -> None:
    """The handler checks the consumer groups, which are in the payload."""
    for partition in message.partitions:
        check.mirrors(partition[0])
