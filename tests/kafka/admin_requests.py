"""Kafka's requests that create topics, and describe or alter settings."""

import datetime
from typing import Any

from kafka_world import KafkaClient, fields_of, nested, request

CREATE, DESCRIBE, ALTER, INCREMENTAL = 19, 32, 33, 44
MINUTE = datetime.timedelta(minutes=1)
TOPIC = 2


def create(version: int, *topics: dict[str, Any], validate_only: bool = False) -> Any:
    """Create topics, each given as {name, partitions, replicas, assignments, configs}."""
    cls = request(CREATE, version)
    kind = nested(cls, "topics")
    made = []
    for topic in topics:
        assignments = tuple(
            nested(kind, "assignments")(partition_index=number, broker_ids=nodes)
            for number, nodes in topic.get("assignments", {}).items()
        )
        configs = tuple(nested(kind, "configs")(name=k, value=v) for k, v in topic.get("configs", {}).items())
        made.append(
            kind(
                name=topic["name"], num_partitions=topic.get("partitions", -1),
                replication_factor=topic.get("replicas", -1), assignments=assignments, configs=configs,
            )
        )  # fmt: skip
    return fields_of(cls, topics=tuple(made), timeout=MINUTE, validate_only=validate_only)


def created(client: KafkaClient, *topics: dict[str, Any], **more: Any) -> list[tuple[int, str | None]]:
    return [(int(one.error_code), one.error_message) for one in client.call(create(7, *topics, **more)).topics]


def describe(version: int, kind: int, name: str, keys: tuple[str, ...] | None = None) -> Any:
    cls = request(DESCRIBE, version)
    resource = nested(cls, "resources")(resource_type=kind, resource_name=name, configuration_keys=keys)
    return fields_of(cls, resources=(resource,), include_synonyms=True, include_documentation=True)


def told(client: KafkaClient, kind: int, name: str) -> dict[str, tuple[str, int, bool]]:
    """Return the value, source and read-only flag of every key."""
    (result,) = client.call(describe(4, kind, name)).results
    assert result.error_code == 0, result.error_message
    return {one.name: (one.value, int(one.config_source), one.read_only) for one in result.configs}


def alter(key: int, version: int, kind: int, name: str, *configs: tuple[Any, ...], validate_only: bool = False) -> Any:
    """Alter keys, each given as (name, value) or (name, operation, value)."""
    cls = request(key, version)
    resource = nested(cls, "resources")
    config = nested(resource, "configs")
    fields = ("name", "value") if key == ALTER else ("name", "config_operation", "value")
    made = tuple(config(**dict(zip(fields, one, strict=True))) for one in configs)
    return cls(resources=(resource(resource_type=kind, resource_name=name, configs=made),), validate_only=validate_only)
