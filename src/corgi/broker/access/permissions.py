"""The permissions that many requests share. A rule of a single request is in the ``rules`` module of its service.

Only the node that receives a request checks it. Forwarded commands, queries, accepted timers and spooled batches are
trusted.
"""

from typing import Any

from corgi.base.auth.access import Kind, Operation
from corgi.broker.access.check import Check
from corgi.broker.access.declarations import Permission


def logged_in(_check: Check, _message: object, _payload: memoryview) -> None:
    """Allow a request that concerns only its own connection, or whose handler or filter decides."""


def on_cluster(operation: Operation) -> Permission[Any]:
    """Require the operation on the cluster."""
    return lambda check, _message, _payload: check.cluster(operation)


def on_topic(operation: Operation) -> Permission[Any]:
    """Require the operation on the topic whose id is in the field ``topic``."""
    return lambda check, message, _payload: check.topic_id(operation, message.topic)


def on_partitions(operation: Operation) -> Permission[Any]:
    """Require the operation on each topic in the field ``partitions``, whose entries start with a topic id."""
    return lambda check, message, _payload: check.topic_ids(operation, message.partitions)


def on_group(operation: Operation) -> Permission[Any]:
    """Require the operation on the consumer group in the field ``group``."""
    return lambda check, message, _payload: check.group(operation, message.group)


def consumes(check: Check, message: Any, _payload: memoryview) -> None:
    """Require Read on the fields ``group`` and ``topic``."""
    check.topic_id(Operation.READ, message.topic)
    check.group(Operation.READ, message.group)


def manages(check: Check, message: Any, _payload: memoryview) -> None:
    """Apply ``Check.manages`` to the field ``topic``."""
    check.manages(message.topic)


def views_jobs(check: Check, message: Any, _payload: memoryview) -> None:
    """Require Read on the field ``topic``, and Describe on ``group``. Read on it outweighs a denied Describe."""
    check.topic_id(Operation.READ, message.topic)
    if not check.caller.has(Operation.READ, Kind.GROUP, message.group):
        check.group(Operation.DESCRIBE, message.group)


def awaits_jobs(check: Check, message: Any, _payload: memoryview) -> None:
    """Require the right to publish to the topic, or to view the jobs of its ``results_group``."""
    topic = check.topics.by_id.get(message.topic)
    has = check.caller.has
    views_jobs = (
        topic is not None
        and has(Operation.READ, Kind.TOPIC, topic.name)
        and has(Operation.DESCRIBE, Kind.GROUP, topic.settings.results_group)
    )
    if not views_jobs:
        check.manages(message.topic)


def admin_only(check: Check, message: object, _payload: memoryview) -> None:
    """Require an administrator."""
    check.admin(type(message).__name__)
