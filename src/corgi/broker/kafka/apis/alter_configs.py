"""AlterConfigs (33), versions 0 to 2: replaces the configuration of topics and groups; omitted keys are reset."""

from collections.abc import Iterable

from corgi.base.errors import CorgiError
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int8
from corgi.broker.kafka.config_changes import Response, Settings, TopicChange, change
from corgi.broker.kafka.topic_config import resets_except
from corgi.core.state.metadata.topics import Topic

__all__ = ["API", "Request", "Response"]

_FLEXIBLE = 2


class Config(Body, frozen=True):
    name: str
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
        wanted = {config.name: config.value for config in resources[i].configs}
        if len(wanted) < len(resources[i].configs):
            raise CorgiError("invalid-argument", "a configuration key appears twice")
        stated = call.context.topic_keys(topic.config).settings(wanted)
        return TopicChange(resets_except(wanted) | stated, dict.fromkeys(topic.declaration.texts) | wanted)

    def values(i: int, keys: Iterable[str]) -> Settings:
        return {**dict.fromkeys(keys), **{config.name: config.value for config in resources[i].configs}}

    named = [(resource.kind, resource.name) for resource in resources]
    return await change(call, named, settings, values, validate_only=call.request.validate_only)


API = Api(33, "AlterConfigs", (0, 2), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
