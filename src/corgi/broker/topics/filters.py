"""Setting and removing the filters of consumer groups, which are labels of their topics (``base/topics/filters``)."""

from corgi.base.auth.access import Operation
from corgi.base.errors import OK, CorgiError, error_from_number
from corgi.base.ports import ClientSession
from corgi.base.topics.filters import FILTER_LABEL
from corgi.broker.access.check import Check
from corgi.broker.access.declarations import handles
from corgi.broker.access.entries import Entry, NameOf, detail
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.topics.administration import Administration
from corgi.wire.filter_messages import SetFilter, SetFilterReply
from corgi.wire.messages import AlterTopic


def _may_set(check: Check, message: SetFilter, _: memoryview) -> None:
    """A filter skips messages, so it needs the permissions of a reset."""
    check.group(Operation.READ, message.group)
    check.topic(Operation.READ, message.topic)


def _audit(request: SetFilter, _: NameOf) -> Entry:
    action = "remove-filter" if request.filter is None else "set-filter"
    return action, request.group, detail(topic=request.topic, filter=request.filter)


class GroupFilters(Service):
    """A change is answered once it has reached every partition, so it applies to all later messages."""

    def __init__(self, host: ServiceHost, administration: Administration) -> None:
        self._host = host
        self._administration = administration

    @handles(SetFilter, permission=_may_set, audit=_audit)
    async def set_filter(self, client: ClientSession, message: SetFilter) -> SetFilterReply:
        await self._store(message)
        return SetFilterReply(OK)

    def topics_of(self, group: str) -> list[str]:
        """Return the topics in which a consumer group has a filter that this cluster may remove."""
        label = FILTER_LABEL + group
        topics = [topic for topic in self._host.meta.topics.by_id.values() if label in topic.config]
        return [topic.name for topic in topics if not (topic.settings.is_following or topic.settings.is_frozen)]

    async def remove_all(self, group: str, timeout_ms: int) -> None:
        """Remove a consumer group's filters. Raises CorgiError."""
        for topic in self.topics_of(group):
            try:
                await self._store(SetFilter(group, topic, None, timeout_ms))
            except CorgiError as error:
                if error.code != "unknown-topic":
                    raise

    async def _store(self, message: SetFilter) -> None:
        change = AlterTopic(message.topic, 0, {FILTER_LABEL + message.group: message.filter}, message.timeout_ms)
        reply = await self._administration.alter(change)
        if reply.error:
            raise error_from_number(reply.error, reply.message)
