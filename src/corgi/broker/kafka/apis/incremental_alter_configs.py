"""IncrementalAlterConfigs (44), versions 0 and 1: sets, deletes, appends to or subtracts from individual keys.

The list-valued keys are cleanup.policy, which cannot become empty, and corgi.cleanup.groups.
"""

from collections.abc import Iterable

from corgi.base.errors import CorgiError
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int8
from corgi.broker.kafka.config_changes import Response, Settings, TopicChange, change
from corgi.broker.kafka.topic_config import list_value
from corgi.core.state.metadata.topics import Topic

__all__ = ["API", "Request", "Response"]

SET, DELETE, APPEND, SUBTRACT = range(4)
_FLEXIBLE = 1


class Config(Body, frozen=True):
    name: str
    operation: Int8
    value: str | None


class Resource(Body, frozen=True):
    kind: Int8
    name: str
    configs: tuple[Config, ...]


class Request(Body, frozen=True):
    resources: tuple[Resource, ...]
    validate_only: bool


async def handle(call: Call[Request]) -> Response:
    """Respond once the changes are in effect everywhere."""
    resources = call.request.resources

    def settings(i: int, topic: Topic) -> TopicChange:
        wanted: dict[str, str | None] = {}
        for config in resources[i].configs:
            if config.name in wanted:
                raise CorgiError("invalid-argument", f"{config.name} appears twice")
            wanted[config.name] = _value(config, topic)
        return TopicChange(call.context.topic_keys(topic.config).settings(wanted), wanted)

    def values(i: int, _keys: Iterable[str]) -> Settings:
        for config in resources[i].configs:
            if config.operation not in (SET, DELETE):
                raise CorgiError("invalid-argument", f"{config.name!r} is not a list")
        return {config.name: None if config.operation == DELETE else config.value for config in resources[i].configs}

    named = [(resource.kind, resource.name) for resource in resources]
    return await change(call, named, settings, values, validate_only=call.request.validate_only)


def _value(config: Config, topic: Topic) -> str | None:
    if config.operation == DELETE:
        return None
    if config.value is None:
        raise CorgiError("invalid-argument", f"{config.name} has no value")
    if config.operation == SET:
        return config.value
    if config.operation not in (APPEND, SUBTRACT):
        raise CorgiError("invalid-argument", f"unknown operation {config.operation}")
    present = list_value(topic.config, topic.declaration, config.name)
    words = [word.strip() for word in config.value.split(",")]
    if config.operation == APPEND:
        return ",".join([*present, *[word for word in words if word not in present]])
    return ",".join([word for word in present if word not in words])


API = Api(44, "IncrementalAlterConfigs", (0, 1), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
