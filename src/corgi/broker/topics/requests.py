"""The CreateTopic, AlterTopic and DeleteTopic handlers. They check ranges and call ``administration``."""

from collections.abc import Awaitable

from corgi.base.limits import PARTITIONS_MAX
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.service.bounds import check_range, timeout_s
from corgi.broker.service.service import Service
from corgi.broker.topics import rules
from corgi.broker.topics.administration import Administration
from corgi.wire.messages import AlterTopic, CreateTopic, DeleteTopic, TopicReply


class TopicRequests(Service):
    """Handles the requests that change topics. Each handler raises CorgiError "invalid-argument" for a bad range."""

    __slots__ = ("_administration",)

    def __init__(self, administration: Administration) -> None:
        self._administration = administration

    @handles(CreateTopic, permission=rules.may_create, audit=rules.audit_create)
    def create(self, client: ClientSession, message: CreateTopic) -> Awaitable[TopicReply]:
        timeout_s(message.timeout_ms)
        check_range("partitions", message.partitions, 1, PARTITIONS_MAX)
        return self._administration.create(message)

    @handles(AlterTopic, permission=rules.may_alter, audit=rules.audit_alter)
    def alter(self, client: ClientSession, message: AlterTopic) -> Awaitable[TopicReply]:
        timeout_s(message.timeout_ms)
        check_range("partitions", message.partitions, 0, PARTITIONS_MAX)
        return self._administration.alter(message)

    @handles(DeleteTopic, permission=rules.may_delete, audit=rules.audit_delete)
    def delete(self, client: ClientSession, message: DeleteTopic) -> Awaitable[TopicReply]:
        timeout_s(message.timeout_ms)
        return self._administration.delete(message)
