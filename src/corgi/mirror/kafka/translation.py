"""Translation of a Kafka cluster's topic settings and ACLs, by the rules of Corgi's own Kafka listener."""

from collections.abc import Iterable, Mapping

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.topics.topic_settings import KAFKA_HINTS, KAFKA_REMOTE
from corgi.broker.kafka import acls
from corgi.broker.kafka.apis.describe_acls import Resource
from corgi.broker.kafka.apis.describe_configs import Config
from corgi.broker.kafka.topic_config import Source as ConfigSource
from corgi.broker.kafka.topic_config import TopicKeys
from corgi.broker.kafka.topic_keys import APPLIED, KEYS, Treatment
from corgi.mirror.source import Acl, Settings


def translate_settings(configs: Iterable[Config], overrides: Mapping[str, str], replicas: int) -> Settings:
    """Translate a topic's effective configuration. ``overrides`` replace its values, and an empty one omits its key.

    A key that changes what the topic keeps or accepts, and whose value Corgi refuses, refuses the whole topic.
    """
    configs = list(configs)
    wanted = {one.name: one.value for one in configs if one.value is not None} | dict(overrides)
    explicit = {one.name for one in configs if one.source == ConfigSource.TOPIC} | overrides.keys()
    keys = TopicKeys(replicas)
    values: dict[str, str] = {}
    dropped: list[str] = []
    refused: list[str] = []
    for key, value in sorted(wanted.items()):
        inherited = key not in explicit
        if overrides.get(key) == "" or (inherited and (key in KAFKA_HINTS or key.startswith("corgi."))):
            continue
        if key == KAFKA_REMOTE and key not in overrides and value.lower() == "true":
            dropped.append(f"{key}={value}: with an object_store on the nodes, keep it with --set {key}=true")
            continue
        verdict = keys.classify(key, value)
        values.update({name: text for name, text in verdict.settings.items() if text is not None})
        if verdict.treatment is Treatment.REFUSED:
            reason = verdict.reason if key in KEYS else "Corgi has no such setting"
            (refused if key in APPLIED else dropped).append(f"{key}={value}: {reason}")
    refusal = f"{'; '.join(refused)}; choose another value with --set KEY=VALUE" if refused else ""
    return Settings(values, tuple(dropped), refusal)


def translate_acls(resources: Iterable[Resource]) -> list[Acl]:
    """Describe each ACL, and whether Corgi's rules can express it."""
    found = []
    for resource in resources:
        for rule in resource.rules:
            entry = acls.Entry(
                resource.resource, resource.name, resource.pattern, rule.principal, rule.host, rule.operation,
                rule.permission,
            )  # fmt: skip
            found.append(Acl(_describe(entry), _problem(entry)))
    return sorted(found)


def _describe(entry: acls.Entry) -> str:
    verb = "allow" if entry.permission == acls.ALLOW else "deny"
    operation = _name(Operation, entry.operation) or f"operation {entry.operation}"
    kind = _name(Kind, entry.resource) or f"resource type {entry.resource}"
    name = entry.name + ("*" if entry.pattern == acls.PREFIXED else "")
    host = "" if entry.host == acls.EVERY_HOST else f" from {entry.host}"
    return f"{verb} {entry.principal}{host} to {operation} on {kind} {name}"


def _problem(entry: acls.Entry) -> str:
    if not _name(Operation, entry.operation) or not _name(Kind, entry.resource):
        return "Corgi has no such operation or resource type"
    try:
        acls.record_from(entry)
    except CorgiError as error:
        return error.message
    return ""


def _name(enumeration: type[Operation | Kind], number: int) -> str:
    return next((one.name.lower() for one in enumeration if one == number), "")
