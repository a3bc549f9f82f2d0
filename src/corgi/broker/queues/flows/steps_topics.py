"""Finding the topic of a queue's steps. A node creates it at the first step, so that other queues have none."""

from contextlib import suppress

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import GroupId
from corgi.base.jobs import end_notices
from corgi.base.jobs.job_results import SOURCE_LABEL, source_of
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.base.topics.part_names import steps_name
from corgi.broker.queues.settlement.dead_letters import TOPIC_CHANGE_MS, TopicAdministration
from corgi.broker.queues.settlement.settlements import SUBMIT_S
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import barrier
from corgi.core.state.metadata.topics import Topic
from corgi.wire.messages import CreateTopic

_CONFIG = {
    "cleanup": "compact",
    "retention_ms": "-1",
    "retention_bytes": "-1",
    "max_batch_bytes": str(BATCH_BYTES_MAX),
    "max_compaction_lag_ms": "3600000",  # so that the steps of a deleted flow leave the disks
    end_notices.SOURCE_LABEL: "",  # it names no queue, but the patterns of 0.8.0's consumers skip a topic that has it
}


class StepsTopics:
    def __init__(self, host: ServiceHost, administration: TopicAdministration) -> None:
        self._host = host
        self._administration = administration
        self._creating: dict[str, Future[None]] = {}

    def existing(self, source: Topic) -> Topic | None:
        """Return the topic of the steps if it exists and suits its source."""
        topic = self._host.meta.topics.get(steps_name(source.name))
        if topic is None or not (source.settings.results_group and source_of(topic.name, topic.config)):
            return None
        places = [[one.group_of(number) for number in range(one.partitions)] for one in (source, topic)]
        return topic if topic.settings.compacted and places[0] == places[1] else None

    async def created(self, source: Topic) -> Topic:
        """Return the topic of the steps, which is created if it is missing. Raises CorgiError."""
        name = steps_name(source.name)
        if not source.settings.results_group or source_of(source.name, source.config):
            raise CorgiError("invalid-argument", f"steps need a topic with results, which {source.name!r} is not")
        if self._host.meta.topics.get(name) is None:
            if source.settings.is_following or source.settings.is_frozen:
                raise CorgiError("topic-mirrored" if source.settings.is_following else "topic-frozen")
            if name not in self._creating:
                self._creating[name] = creation = self._host.driver.start(self._create(source))
                creation.when_done(lambda _: self._creating.pop(name))
            with suppress(KeyError):  # it has failed at once
                await self._creating[name]
        if (topic := self.existing(source)) is not None:
            return topic
        if self._host.meta.topics.get(name) is None:
            raise CorgiError("unsettled", f"the topic {name!r} is being created")
        text = f"the steps of {source.name!r} need the name {name!r}, which another topic has; delete that one"
        raise CorgiError("invalid-argument", text)

    async def for_notices(self, name: str) -> Topic | None:
        """Like ``created``, by the name of the source. Return None if that is deleted, or can have no flows."""
        if self._host.meta.topics.get(name) is None:
            await barrier(self._host, GroupId(0), timeout_s=SUBMIT_S)
        source = self._host.meta.topics.get(name)
        try:
            return None if source is None else await self.created(source)
        except CorgiError as error:
            if error.code != "invalid-argument":
                raise
            return None

    async def _create(self, source: Topic) -> None:
        config = {**_CONFIG, SOURCE_LABEL: source.name, "durability": source.settings.durability}
        request = CreateTopic(
            steps_name(source.name), source.partitions, config, source.name, timeout_ms=TOPIC_CHANGE_MS
        )
        reply = await self._administration.create(request)
        if reply.error and (error := error_from_number(reply.error, reply.message)).code != "topic-exists":
            raise error
