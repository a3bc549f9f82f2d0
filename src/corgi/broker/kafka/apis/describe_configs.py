"""DescribeConfigs (32), versions 1 to 4: the configuration of topics, groups and this node; null keys mean all.

Topics and groups are confirmed through the log first. The node with an empty name has the cluster settings that an
operator has set. No value is sensitive.
"""

from collections.abc import Mapping
from typing import Annotated, NamedTuple

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.broker.consumers.group_configs import StoredSettings
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.broker_config import broker_entries, cluster_entries
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32, Repeated, Since
from corgi.broker.kafka.errors import Code, code_of
from corgi.broker.kafka.results import confirm_topics, too_many
from corgi.broker.kafka.topic_config import ConfigEntry, Source
from corgi.broker.kafka.topic_keys import Kind as ValueKind
from corgi.broker.service.group_settings import BOOLEANS, SETTINGS, Setting

TOPIC, BROKER, GROUP = 2, 4, 32
_FLEXIBLE = 4


class Resource(Body, frozen=True):
    kind: Int8
    name: str
    keys: tuple[str, ...] | None = None


class Request(Body, frozen=True):
    resources: tuple[Resource, ...]
    synonyms: bool = False
    documentation: Annotated[bool, Since(3)] = False


class Synonym(Body, frozen=True):
    name: str
    value: str | None
    source: Int8


class Config(Body, frozen=True):
    name: str
    value: str | None
    read_only: bool
    source: Int8
    sensitive: bool = False
    synonyms: tuple[Synonym, ...] = ()
    kind: Annotated[Int8, Since(3)] = 0
    documentation: Annotated[str | None, Since(3)] = None


class Result(Body, frozen=True):
    error: Int16
    message: str | None
    kind: Int8
    name: str
    configs: Annotated[tuple[Config, ...], Repeated()] = ()


class Response(Body, frozen=True):
    throttle_ms: Int32
    results: tuple[Result, ...]


async def handle(call: Call[Request]) -> Response:
    """Respond once the topics and groups are confirmed."""
    resources = call.request.resources
    if (excess := too_many(len(resources))) is not None:
        refused = [Result(Code.POLICY_VIOLATION, excess.message, wanted.kind, wanted.name) for wanted in resources]
        return Response(0, tuple(refused))
    names = [wanted.name for wanted in resources if wanted.kind == GROUP]
    unconfirmed, stored = await call.context.services.group_configs.describe(call.session, names)
    if not unconfirmed and any(wanted.kind == TOPIC or not wanted.name for wanted in resources):
        unconfirmed = await confirm_topics(call)
    results: list[Result] = []
    alike: _Alike = {}
    await call.for_each(resources, lambda wanted: results.append(_result(call, wanted, unconfirmed, alike, stored)))
    return Response(0, tuple(results))


class _Likeness(NamedTuple):
    """What two topics of a request need in common to share a result."""

    config: frozenset[tuple[str, str]]
    texts: frozenset[tuple[str, str]]
    inherited: tuple[str, ...]
    keys: tuple[str, ...] | None


_Alike = dict[_Likeness, tuple[Config, ...]]


def _result(call: Call[Request], wanted: Resource, unconfirmed: int, alike: _Alike, stored: StoredSettings) -> Result:
    context = call.context

    def refused(code: Code, why: str) -> Result:
        return Result(code, why, wanted.kind, wanted.name)

    denied = _refusal(call, wanted)
    if denied:
        return refused(denied, "you may not describe this configuration")
    if wanted.kind == TOPIC:
        if unconfirmed:
            return refused(code_of(unconfirmed), "the topics could not be confirmed")
        topic = context.topic(wanted.name)
        if topic is None:
            return refused(Code.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {wanted.name!r}")
        declaration = topic.declaration
        declared = frozenset(declaration.texts.items())
        key = _Likeness(frozenset(topic.config.items()), declared, declaration.inherited, wanted.keys)
        configs = alike.get(key)
        if configs is None:
            entries = context.topic_keys(topic.config).entries_for(topic.config, declaration)
            configs = alike[key] = _configs(call.request, wanted, entries)
    elif wanted.kind == BROKER:
        own = str(context.node.options.node)
        if wanted.name not in ("", own):
            return refused(Code.INVALID_REQUEST, f"this is node {own}; ask node {wanted.name} itself")
        entries = broker_entries(context, call.session.listener) if wanted.name else cluster_entries(context)
        configs = _configs(call.request, wanted, entries)
    elif wanted.kind == GROUP:
        if unconfirmed:
            return refused(code_of(unconfirmed), "the group could not be confirmed")
        configs = _configs(call.request, wanted, _group_entries(stored.get(wanted.name, {})))
    else:
        return refused(Code.INVALID_REQUEST, f"resources of type {wanted.kind} have no configuration in Corgi")
    return Result(Code.NONE, None, wanted.kind, wanted.name, configs)


def _refusal(call: Call[Request], wanted: Resource) -> Code:
    kinds = {TOPIC: Kind.TOPIC, GROUP: Kind.GROUP, BROKER: Kind.CLUSTER}
    if wanted.kind not in kinds:
        return Code.NONE
    name = CLUSTER_NAME if wanted.kind == BROKER else wanted.name
    return call.refusal(Operation.DESCRIBE_CONFIGS, kinds[wanted.kind], name)


def _group_entries(stored: Mapping[str, str]) -> list[ConfigEntry]:
    return [
        ConfigEntry(
            key, stored.get(key, setting.default), False, Source.GROUP if key in stored else Source.DEFAULT,
            _value_kind(setting), setting.description, default=setting.default,
        )
        for key, setting in SETTINGS.items()
    ]  # fmt: skip


def _value_kind(setting: Setting) -> ValueKind:
    if not setting.choices:
        return ValueKind.INT
    return ValueKind.BOOLEAN if setting.choices == BOOLEANS else ValueKind.STRING


def _configs(request: Request, wanted: Resource, entries: list[ConfigEntry]) -> tuple[Config, ...]:
    keys = None if wanted.keys is None else frozenset(wanted.keys)
    return tuple([_config(request, one) for one in entries if keys is None or one.key in keys])


def _config(request: Request, entry: ConfigEntry) -> Config:
    synonyms = []
    if request.synonyms:
        if entry.source != Source.DEFAULT:
            is_inherited = entry.source == Source.CLUSTER and entry.broker_key
            synonyms.append(Synonym(entry.broker_key if is_inherited else entry.key, entry.value, entry.source))
        if entry.broker_key or entry.source == Source.DEFAULT:
            synonyms.append(Synonym(entry.broker_key or entry.key, entry.default or entry.value, Source.DEFAULT))
    what = entry.what if request.documentation else None
    return Config(entry.key, entry.value, entry.read_only, entry.source, False, tuple(synonyms), entry.kind, what)


API = Api(32, "DescribeConfigs", (1, 4), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
