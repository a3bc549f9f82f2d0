"""Queue attributes: their validation, and their conversion to and from topic settings."""

import json
from collections.abc import Mapping
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.gateway.bodies import decode_json
from corgi.gateway.sqs.errors import SqsError, invalid
from corgi.gateway.sqs.queues import ATTRIBUTE, NUMBERS, Call, Queue, find_queue, name_in_arn

Settings = dict[str, str | None]  # None removes a setting

COUNTS = (
    "ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible", "ApproximateNumberOfMessagesDelayed",
)  # fmt: skip
RECEIVES_MAX, RECEIVES_DEFAULT = 1_000, 10  # of maxReceiveCount
SOURCES_MAX = 10  # in a RedriveAllowPolicy
_OF_FIFO = {  # with their values, of which the first is the default
    "ContentBasedDeduplication": ("false", "true"),
    "DeduplicationScope": ("queue", "messageGroup"),
    "FifoThroughputLimit": ("perQueue", "perMessageGroupId"),
}
_MANAGED_ENCRYPTION = "SqsManagedSseEnabled"
_ENCRYPTION = "Corgi does not encrypt stored messages; use encrypted disks"
_UNSUPPORTED = {  # with the values that ask for nothing, and the alternative
    "Policy": (("",), "Corgi has no IAM policies; grant access with `corgi user`"),
    "KmsMasterKeyId": (("",), _ENCRYPTION),
    "KmsDataKeyReusePeriodSeconds": (("",), _ENCRYPTION),
}
NAMES = frozenset({
    "All", *COUNTS, *NUMBERS, *_OF_FIFO, *_UNSUPPORTED, "CreatedTimestamp", "LastModifiedTimestamp", "QueueArn",
    "FifoQueue", "RedrivePolicy", "RedriveAllowPolicy", _MANAGED_ENCRYPTION,
})  # fmt: skip


def attributes_of(call: Call, queue: Queue) -> dict[str, str]:
    """Return all attributes except the counts."""
    found = {name: str(queue.number(name)) for name in NUMBERS}
    settings = ParsedSettings.of(queue.config)
    retention_ms = settings.retention_ms
    found["MessageRetentionPeriod"] = str(
        retention_ms // 1000 if retention_ms > 0 else NUMBERS["MessageRetentionPeriod"][1]
    )
    found |= {name: queue.attribute(name, "0") for name in ("CreatedTimestamp", "LastModifiedTimestamp")}
    encrypted = call.gateway.options.encrypted_disks and queue.attribute(_MANAGED_ENCRYPTION) != "false"
    found |= {"QueueArn": call.arn_of(queue.name), _MANAGED_ENCRYPTION: str(encrypted).lower()}
    if queue.fifo:
        found |= {"FifoQueue": "true"} | {name: queue.attribute(name, words[0]) for name, words in _OF_FIFO.items()}
    if target := settings.redrive_topic:
        receives = settings.redrive_attempts
        found["RedrivePolicy"] = _json({"deadLetterTargetArn": call.arn_of(target), "maxReceiveCount": receives})
    if allowed := queue.attribute("RedriveAllowPolicy"):
        permission, *sources = allowed.split(" ")
        arns = {"sourceQueueArns": [call.arn_of(name) for name in sources]} if sources else {}
        found["RedriveAllowPolicy"] = _json({"redrivePermission": permission, **arns})
    return found


async def settings_for(call: Call, queue: Queue, attributes: Mapping[str, str]) -> Settings:
    """Validate changes to a queue's attributes, and return them as settings. Raises SqsError."""
    settings: Settings = {}
    for name, value in attributes.items():
        if name == "MessageRetentionPeriod":
            settings["retention_ms"] = str(1000 * _number(name, value))
        elif name in NUMBERS:
            settings[ATTRIBUTE + name] = str(_number(name, value))
        elif name in _OF_FIFO and queue.fifo:
            settings[ATTRIBUTE + name] = _word(name, value, _OF_FIFO[name])
        elif name == "RedrivePolicy":
            settings |= await _redrive(call, queue, value)
        elif name == "RedriveAllowPolicy":
            settings[ATTRIBUTE + name] = _allowed_sources(value) if value else None
        elif name == _MANAGED_ENCRYPTION:
            settings[ATTRIBUTE + name] = _managed_encryption(call, value) if value else None
        elif name == "FifoQueue":
            if (_word(name, value, ("false", "true")) == "true") != queue.fifo:
                raise SqsError("InvalidAttributeValue", "The type of a queue cannot be changed.")
        elif name not in _UNSUPPORTED:
            kind = "a FIFO queue" if queue.fifo else "a standard queue"
            raise SqsError("InvalidAttributeName", f"{name[:100]!r} is not an attribute that {kind} can be given.")
        elif value.lower() not in _UNSUPPORTED[name][0]:
            raise SqsError("UnsupportedOperation", f"{name} is not supported: {_UNSUPPORTED[name][1]}.")
    _check_throughput_limit(changed(queue, settings))
    return settings


def changed(queue: Queue, settings: Settings) -> Queue:
    merged = {**queue.config, **settings}
    return Queue(queue.name, {key: value for key, value in merged.items() if value is not None})


def _check_throughput_limit(queue: Queue) -> None:
    per_group = queue.attribute("FifoThroughputLimit") == "perMessageGroupId"
    if per_group and queue.attribute("DeduplicationScope") != "messageGroup":
        raise SqsError("InvalidAttributeValue", "FifoThroughputLimit perMessageGroupId needs the scope messageGroup.")


def _number(name: str, text: str) -> int:
    low, high, _ = NUMBERS[name]
    if not (text.isascii() and text.isdigit() and len(text) < 20 and low <= int(text) <= high):
        raise SqsError("InvalidAttributeValue", f"{name} must be an integer from {low} to {high}, not {text[:40]!r}.")
    return int(text)


def _word(name: str, text: str, words: tuple[str, ...]) -> str:
    for word in words:
        if word.lower() == text.lower():
            return word
    raise SqsError("InvalidAttributeValue", f"{name} must be {' or '.join(words)}, not {text[:40]!r}.")


def _managed_encryption(call: Call, text: str) -> str:
    """Encryption at rest is promised only on the operator's word."""
    word = _word(_MANAGED_ENCRYPTION, text, ("false", "true"))
    if word == "true" and not call.gateway.options.encrypted_disks:
        remedy = "and start the gateway with --encrypted-disks"
        raise SqsError("UnsupportedOperation", f"{_MANAGED_ENCRYPTION} is not supported: {_ENCRYPTION}, {remedy}.")
    return word


async def _redrive(call: Call, queue: Queue, text: str) -> Settings:
    if not text:
        return {"redrive_topic": None, "redrive_attempts": None}
    policy = _policy("RedrivePolicy", text, "deadLetterTargetArn", "maxReceiveCount")
    receives = str(policy.get("maxReceiveCount", RECEIVES_DEFAULT))
    if not (receives.isdecimal() and len(receives) < 10 and 1 <= int(receives) <= RECEIVES_MAX):
        raise invalid(f"The maxReceiveCount of a RedrivePolicy must be from 1 to {RECEIVES_MAX}.")
    target = await find_queue(call.mq, name_in_arn(policy.get("deadLetterTargetArn")))
    if target is None or target.name == queue.name:
        raise invalid("The deadLetterTargetArn of a RedrivePolicy must be the ARN of another queue that exists.")
    if target.fifo != queue.fifo:
        raise invalid("A dead-letter queue must be of the same type as its source, standard or FIFO.")
    permission, *sources = target.attribute("RedriveAllowPolicy", "allowAll").split(" ")
    if permission != "allowAll" and queue.name not in sources:
        raise invalid(f"The RedriveAllowPolicy of {target.name!r} does not allow {queue.name!r} as a source.")
    return {"redrive_topic": target.name, "redrive_attempts": str(int(receives))}


def _allowed_sources(text: str) -> str:
    """Return the permission and the names of the sources, separated by spaces. ARNs would not fit into a label."""
    policy = _policy("RedriveAllowPolicy", text, "redrivePermission", "sourceQueueArns")
    permission, arns = policy.get("redrivePermission"), policy.get("sourceQueueArns")
    if arns is None:
        arns = []
    if permission not in ("allowAll", "denyAll", "byQueue"):
        raise invalid("The redrivePermission of a RedriveAllowPolicy must be allowAll, denyAll or byQueue.")
    names = list(map(name_in_arn, arns)) if isinstance(arns, list) and len(arns) <= SOURCES_MAX else [""]
    if not all(names) or bool(names) != (permission == "byQueue"):
        raise invalid(f"sourceQueueArns must list 1 to {SOURCES_MAX} ARNs for byQueue, and none otherwise.")
    return " ".join([permission, *names])


def _policy(name: str, text: str, *keys: str) -> dict[str, Any]:
    try:
        policy = decode_json(text.encode(), dict[str, Any])
    except CorgiError:
        raise invalid(f"A {name} must be a JSON object.") from None
    if not policy.keys() <= set(keys):
        raise invalid(f"A {name} can have only {' and '.join(keys)}.")
    return policy


def _json(policy: Mapping[str, object]) -> str:
    return json.dumps(policy, separators=(",", ":"))
