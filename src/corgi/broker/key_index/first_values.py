"""The service that stores messages unless a key has one, which saves a client the reads before its writes.

The leader needs no barrier. It refuses unless its key index has every write that was acknowledged in its ballot or
before, and the write is fenced to that ballot. A refusal only means that the client must read the key itself.

The check does not see messages that are still in flight, so two concurrent requests can both store theirs.
"""

from corgi.base.auth.access import Operation
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.errors import CorgiError
from corgi.base.ports import ClientSession
from corgi.base.records import read_batch
from corgi.broker.access.check import Check
from corgi.broker.access.declarations import handles
from corgi.broker.key_index.runs import UnreadableRun
from corgi.broker.key_index.service import KeyIndexes
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import check_capacity, check_plain_batch, check_writable
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.lookup_messages import PublishFirst, PublishFirstReply


def _reads_and_writes(check: Check, message: PublishFirst, _: memoryview) -> None:
    check.topic_id(Operation.READ, message.topic)
    check.topic_id(Operation.WRITE, message.topic)


class FirstValues(Service):
    """Handles ``PublishFirst``."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, indexes: KeyIndexes) -> None:
        self._host = host
        self._router = router
        self._indexes = indexes

    @handles(PublishFirst, permission=_reads_and_writes, messaging=True)
    def publish(self, client: ClientSession, correlation: int, message: PublishFirst, payload: memoryview) -> None:
        try:
            group = self._admit(message, payload)
        except CorgiError as error:
            client.reply(correlation, PublishFirstReply(error.kind.number, error.message))
            return

        def applied(outcome: Outcome) -> None:
            error = outcome.appends[0].error if outcome.appends else outcome.error
            if not client.closed:
                client.reply(correlation, PublishFirstReply(error, outcome.detail))

        body = encode_append(message.topic, message.partition, payload)
        self._host.submit(group.id, CommandKind.DATA, body, applied, timeout_s=timeout_s(message.timeout_ms))

    def _admit(self, message: PublishFirst, payload: memoryview) -> PaxosGroup:
        """Return the Paxos group that may store the batch. Raises CorgiError."""
        route = self._router.to_publish(message.topic, message.partition)
        number, log = self._router.to_read(message.topic, message.partition)
        check_plain_batch(payload)
        check_writable(route, payload)
        check_capacity(route, payload)
        keys = [record.key or b"" for record in read_batch(payload, checked=True)]
        if log.settings.queues or not log.settings.compacted:
            raise CorgiError("invalid-argument", "this request needs a compacted topic without queues")
        if not 0 < len(keys) <= message.MESSAGES_MAX or len(set(keys)) < len(keys):
            raise CorgiError("invalid-argument", f"this request needs 1 to {message.MESSAGES_MAX} different keys")
        group = self._host.groups[number]
        if not group.has_every_write or group.backlog.limited_until:
            raise CorgiError("unsettled", "only a leader that is up to date can tell that a key is new")
        if not self._are_new(group, log, keys):
            raise CorgiError("duplicate", "a key may have a message")
        return group

    def _are_new(self, group: PaxosGroup, log: PartitionLog, keys: list[bytes]) -> bool:
        self._indexes.catch_up(log)
        index = self._indexes.for_lookup(group.id, log)
        if index is None or index.awaits(0, log.end):
            return False
        try:
            has_message = any(index.find(index.hash_of(key), log.start, log.end, 1)[0] for key in keys)
            return not (has_message or index.has_unreadable())
        except UnreadableRun as error:
            self._indexes.failed(index, error)
            return False
