"""The refusal of requests in which a client before release 0.9.0 may have mapped a key to the wrong partition.

Such a client uses murmur2 for every topic. On a topic with another ``partitioner``, it may therefore neither write nor
name a key. It may still consume, settle, list and administer. Every such request is refused, whatever its key, so that
the result does not depend on a hash. The table is complete for good, because those releases gain no requests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.ports import ClientSession
from corgi.wire.dedup_messages import FreeDedupId, PublishOnce
from corgi.wire.delay_messages import PublishLater
from corgi.wire.group_messages import Commit
from corgi.wire.lookup_messages import LookUpKey, PublishFirst
from corgi.wire.messages import PARTITIONERS_VERSION
from corgi.wire.outcome_messages import ClaimBatchId
from corgi.wire.queue_messages import ControlQueues, FindQueues, SettleMessages, Work
from corgi.wire.schedule_messages import ChangeSchedule
from corgi.wire.together_messages import PublishTogether
from corgi.wire.trace_messages import FindMessages
from corgi.wire.transaction_messages import Atomic, Prepare, Transact

_Partitions = Iterable[tuple[TopicId, int]]


def _own(message: Any) -> _Partitions:
    return [(message.topic, message.partition)]


def _own_if(has_key: Callable[[Any], object]) -> Callable[[Any], _Partitions]:
    return lambda message: _own(message) if has_key(message) else ()


def _listed(batches: Iterable[tuple[TopicId, int, int]]) -> _Partitions:
    return [(topic, partition) for topic, partition, _ in batches]


# The partitions that a request may have chosen by a key. Produce and Spool are missing, because each of their batches
# has its own result: ``validation`` checks them.
KEYED_REQUESTS: dict[type, Callable[[Any], _Partitions]] = {
    Atomic: lambda message: _listed(message.batches),
    ChangeSchedule: _own_if(lambda message: message.length),
    ClaimBatchId: _own,
    Commit: lambda message: _listed(message.results),
    ControlQueues: _own_if(lambda message: message.change.key is not None),
    FindMessages: _own_if(lambda message: message.key is not None),
    FindQueues: _own_if(lambda message: message.queue is not None),
    FreeDedupId: _own,
    LookUpKey: _own,
    Prepare: _own,
    PublishFirst: _own,
    PublishLater: _own,
    PublishOnce: _own,
    PublishTogether: lambda message: [(batch.topic, batch.partition) for batch in message.batches],
    SettleMessages: lambda message: _listed(message.results),
    Transact: lambda message: _listed(message.batches),
    Work: _own_if(lambda message: message.queue is not None),
}


def check_version(topic: str, partitioner: str, client: ClientSession) -> None:
    """Raise CorgiError "invalid-argument" unless the client knows partitioners. Only native sessions have a version."""
    if getattr(client, "protocol_version", PARTITIONERS_VERSION) < PARTITIONERS_VERSION:
        raise CorgiError(
            "invalid-argument",  # those clients take "unsupported-version" for an older node
            f"the topic {topic} has partitioner={partitioner}, but this client would place its keys by murmur2; "
            "upgrade the client to release 0.9.0 or later",
        )
