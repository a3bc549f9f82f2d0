"""The common part of AlterConfigs and IncrementalAlterConfigs: applying the changes, with a result per resource."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.base.errors import CorgiError
from corgi.broker.consumers.records import check_group_name
from corgi.broker.kafka.api import AnyCall
from corgi.broker.kafka.broker_config import CLUSTER_KEYS, cluster_changes
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32
from corgi.broker.kafka.errors import Code, code_of, group_config_code_of
from corgi.broker.kafka.results import confirm_topics, failure_of, repeated, results_of, too_many
from corgi.broker.kafka.topic_config import texts_to_record
from corgi.broker.service import waits
from corgi.broker.service.group_settings import SETTINGS, check_setting
from corgi.core.state.metadata.settings import check_copy_change
from corgi.core.state.metadata.topics import Topic
from corgi.wire.messages import AlterTopic
from corgi.wire.node_messages import ConfigureCluster

TOPIC, BROKER, GROUP = 2, 4, 32
TIMEOUT_MS = 30_000

Settings = dict[str, str | None]


class TopicChange(NamedTuple):
    """A request's changes to one topic, as Corgi's ``settings`` and as Kafka's ``texts``. None resets a key."""

    settings: Settings
    texts: Settings


class Result(Body, frozen=True):
    error: Int16
    message: str | None
    kind: Int8
    name: str


class Response(Body, frozen=True):
    throttle_ms: Int32
    results: tuple[Result, ...]


async def change(
    call: AnyCall,
    resources: list[tuple[int, str]],
    settings: Callable[[int, Topic], TopicChange],
    named: Callable[[int, Iterable[str]], Settings],
    *,
    validate_only: bool,
) -> Response:
    """Change the configuration of each (type, name) resource.

    ``settings`` returns the changes for a topic given the resource's index. ``named`` returns those for a group or a
    broker, given also the keys that it has. Both raise CorgiError "invalid-argument" for an invalid change.
    """
    if (excess := too_many(len(resources))) is not None:
        return Response(0, tuple([Result(Code.POLICY_VIOLATION, excess.message, *resource) for resource in resources]))
    unconfirmed = await confirm_topics(call)
    changes = _Changes(call, resources, settings, named, validate_only, unconfirmed, repeated(resources))
    return Response(0, await results_of(call, range(len(resources)), changes.apply))


@dataclass(slots=True)
class _Changes:
    """One request. ``unconfirmed`` is the error of its barrier, and ``twice`` has the resources that it repeats."""

    call: AnyCall
    resources: list[tuple[int, str]]
    settings: Callable[[int, Topic], TopicChange]
    named: Callable[[int, Iterable[str]], Settings]
    validate_only: bool
    unconfirmed: int
    twice: set[object]

    async def apply(self, i: int) -> Result:
        kind, name = self.resources[i]
        code, why = await self._change(i, kind, name)
        return Result(code, why or None, kind, name)

    async def _change(self, i: int, kind: int, name: str) -> tuple[Code, str]:
        if (kind, name) in self.twice:
            return Code.INVALID_REQUEST, "the request names this resource twice"
        if refused := self._refusal(kind, name):
            return refused, "you may not alter this configuration"
        if kind == BROKER:
            return await self._change_cluster(i, name)
        if kind == GROUP:
            return await self._change_group(i, name)
        if kind != TOPIC:
            return Code.INVALID_REQUEST, f"resources of type {kind} have no configuration in Corgi"
        if self.unconfirmed:
            return code_of(self.unconfirmed), "the topics could not be confirmed"
        return await self._change_topic(i, name)

    def _refusal(self, kind: int, name: str) -> Code:
        if kind == BROKER:
            return self.call.refusal(Operation.ALTER_CONFIGS, Kind.CLUSTER, CLUSTER_NAME)
        if kind == GROUP:
            return self.call.refusal(Operation.ALTER_CONFIGS, Kind.GROUP, name)
        return self.call.refusal(Operation.ALTER_CONFIGS, Kind.TOPIC, name) if kind == TOPIC else Code.NONE

    async def _change_cluster(self, i: int, broker: str) -> tuple[Code, str]:
        try:
            changes = cluster_changes(broker, self.named(i, CLUSTER_KEYS))
        except CorgiError as error:
            return Code.INVALID_CONFIG, error.message
        if self.validate_only:
            return Code.NONE, ""
        return failure_of(await self.call.reply_to(ConfigureCluster(changes, TIMEOUT_MS)))

    async def _change_group(self, i: int, name: str) -> tuple[Code, str]:
        try:
            check_group_name(name)
        except CorgiError as error:
            return Code.INVALID_GROUP_ID, error.message
        try:
            changes = self.named(i, SETTINGS)
            for key, value in changes.items():
                check_setting(key, SETTINGS[key].default if value is None and key in SETTINGS else value or "")
        except CorgiError as error:
            return Code.INVALID_CONFIG, error.message
        configs = self.call.context.services.group_configs
        failure = await waits.failure_of(configs.configure(name, changes, validate_only=self.validate_only))
        if failure is None:
            return Code.NONE, ""
        return group_config_code_of(failure.kind.number), failure.message

    async def _change_topic(self, i: int, name: str) -> tuple[Code, str]:
        topic = self.call.context.topic(name)
        if topic is None:
            return Code.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {name!r}"
        try:
            settings, texts = self.settings(i, topic)
            check_copy_change(name, topic.config, settings, grows=False)
        except CorgiError as error:
            code = Code.POLICY_VIOLATION if error.code == "topic-mirrored" else Code.INVALID_CONFIG
            return code, error.message
        texts = texts_to_record(texts)
        if self.validate_only or _has_already(topic, settings, texts):
            return Code.NONE, ""
        request = AlterTopic(name, config=settings, timeout_ms=TIMEOUT_MS, kafka_texts=texts)
        return failure_of(await self.call.reply_to(request))


def _has_already(topic: Topic, settings: Settings, texts: Settings) -> bool:
    has_settings = all(topic.config.get(key) == value for key, value in settings.items())
    return has_settings and all(topic.declaration.texts.get(key) == text for key, text in texts.items())
