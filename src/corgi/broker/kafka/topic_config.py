"""The mapping between Kafka's topic configuration keys and Corgi's topic settings.

The keys are listed in ``kafka.topic_keys``. DURABILITY, QUEUES and PARTITIONER are fixed at creation.

Invariant: the reported configuration of a topic is true.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.levels import Level
from corgi.base.topics.setting_values import UNLIMITED
from corgi.base.topics.topic_settings import (
    APPEND_TIME,
    CREATE_TIME,
    KAFKA_HINTS,
    KAFKA_LOCAL_RETENTION,
    KAFKA_REMOTE,
    LOCAL_RETENTION,
    TABLE,
    ParsedSettings,
    within_batch_limit,
)
from corgi.broker.kafka.topic_keys import (
    APPLIED,
    CLEANUP,
    DIRTY_RATIO,
    FIXED,
    INT64,
    KEYS,
    MIN_ISR,
    TIMESTAMP_TYPE,
    Kind,
    Treatment,
    is_whole,
)
from corgi.core.state.metadata.declared_settings import UNDECLARED, Declaration
from corgi.core.state.metadata.settings import check_settings


class Source(IntEnum):
    """The source of a value, as numbered by Kafka."""

    TOPIC = 1
    CLUSTER = 3
    STATIC_BROKER = 4
    DEFAULT = 5
    GROUP = 8


@dataclass(frozen=True, slots=True)
class ConfigEntry:
    """One key as reported to clients. ``broker_key`` is the broker-level key that holds its default."""

    key: str
    value: str
    read_only: bool
    source: Source
    kind: Kind
    what: str
    broker_key: str = ""
    default: str = ""


class Verdict(NamedTuple):
    """What Corgi does with one value of a key, why, and the topic settings that the value becomes."""

    treatment: Treatment
    reason: str
    settings: dict[str, str | None]


DURABILITY = "corgi.durability"
QUEUES = "corgi.queues"
PARTITIONER = "corgi.partitioner"
_OWN = {DURABILITY: "durability", QUEUES: "queues", PARTITIONER: "partitioner"}  # keys that Kafka does not have
_LAZY = {"flush.messages": INT64, "flush.ms": "1000"}  # as reported for durability=memory
_TEXT_CHARACTERS_MAX = 32_767  # as in Kafka; a longer value is accepted, but is not recorded
_UNSTORED_DEFAULTS = Level(3)  # for settings of this level or later, the default value means "unset"
_BY_SETTING = {applied.setting: key for key, applied in APPLIED.items()}
_TIMESTAMP_TYPES = {one.lower(): one for one in (CREATE_TIME, APPEND_TIME)}


class TopicKeys:
    """The configuration keys of topics with a given number of replicas."""

    def __init__(self, nodes: int) -> None:
        majority = nodes // 2 + 1
        satisfied = {str(count) for count in range(1, majority + 1)}
        self._fixed = FIXED | {MIN_ISR: replace(FIXED[MIN_ISR], default=str(majority), takes=satisfied.__contains__)}

    def classify(self, key: str, value: str | None) -> Verdict:
        """Return what Corgi does with this value of a key. Only a value that it follows exactly is honoured."""
        try:
            settings = self._exact_settings({key: value})
        except CorgiError as error:
            return Verdict(Treatment.REFUSED, error.message, {})
        row = APPLIED.get(key) or self._fixed.get(key)
        harmless = row is not None and row.treatment is Treatment.HARMLESS
        return Verdict(Treatment.HARMLESS if harmless else Treatment.HONOURED, row.what if row else "", settings)

    def entries_for(self, config: Mapping[str, str], declaration: Declaration = UNDECLARED) -> list[ConfigEntry]:
        """Return all keys of a topic with these settings, sorted by name."""
        found, config = [], _with_kafka_tiering(config)
        for key, applied in APPLIED.items():
            value = config.get(applied.setting)
            found.append(
                ConfigEntry(
                    key,
                    applied.default if value is None else value,
                    read_only=False,
                    source=Source.DEFAULT if value is None else Source.TOPIC,
                    kind=applied.kind,
                    what=applied.what,
                    broker_key=applied.broker_key,
                    default=applied.default,
                )
            )
        lazy = ParsedSettings.of(config).in_memory
        for key, fixed in self._fixed.items():
            value, what = fixed.default, fixed.what
            if lazy and key in _LAZY:
                value, what = _LAZY[key], "writes are acknowledged before they are synced"
            hint = config.get(key)  # has no effect, but is reported as it was set
            source = Source.DEFAULT if hint is None else Source.TOPIC
            read_only = key not in KAFKA_HINTS
            found.append(ConfigEntry(key, value if hint is None else hint, read_only, source, fixed.kind, what))
        source = Source.TOPIC if "durability" in config else Source.DEFAULT
        actual = "memory" if lazy else "fsync"
        what = "fsync or memory: whether an acknowledged write is synced to disk; chosen when the topic is created"
        found.append(ConfigEntry(DURABILITY, actual, read_only=True, source=source, kind=Kind.STRING, what=what))
        source = Source.TOPIC if "queues" in config else Source.DEFAULT
        actual = "true" if ParsedSettings.of(config).queues else "false"
        what = "whether all records with one key are a queue; chosen when the topic is created"
        found.append(ConfigEntry(QUEUES, actual, read_only=True, source=source, kind=Kind.BOOLEAN, what=what))
        source = Source.TOPIC if "partitioner" in config else Source.DEFAULT
        actual = ParsedSettings.of(config).partitioner
        what = "murmur2, crc32 or fnv1a: the hash that gives a key's partition; chosen when the topic is created"
        found.append(ConfigEntry(PARTITIONER, actual, read_only=True, source=source, kind=Kind.STRING, what=what))
        return sorted([_as_declared(entry, declaration) for entry in found], key=lambda one: one.key)

    def settings(self, wanted: Mapping[str, str | None]) -> dict[str, str | None]:
        """Translate Kafka keys to Corgi settings. None resets a key.

        Raises CorgiError "invalid-argument", naming the key.
        """
        return self._exact_settings(within_batch_limit(wanted, _BY_SETTING["max_batch_bytes"]))

    def _exact_settings(self, wanted: Mapping[str, str | None]) -> dict[str, str | None]:
        found: dict[str, str | None] = {}
        for key, value in wanted.items():
            applied = APPLIED.get(key)
            if key == KAFKA_REMOTE and (value or "false").lower() == "false":
                found |= dict.fromkeys((KAFKA_REMOTE, *LOCAL_RETENTION))
            elif key in KAFKA_HINTS and applied is not None:  # earlier releases stored it without any effect
                _check_tiering_hint(key, value, applied.kind)
                found[key] = value
            elif applied is not None:
                text = None if value is None else _normalised(key, value)
                if text == applied.default and TABLE[applied.setting].level >= _UNSTORED_DEFAULTS:
                    text = None  # tools send back the default that they were shown
                found.update(_checked(key, applied.setting, text))
            elif key in _OWN:
                found.update(_checked(key, _OWN[key], value))
            else:
                self._check_fixed(key, value)
                if key in KAFKA_HINTS:
                    found[key] = value
        return found

    def _check_fixed(self, key: str, value: str | None) -> None:
        fixed = self._fixed.get(key)
        if fixed is None:
            known = ", ".join([*APPLIED, *_OWN, *self._fixed])
            raise CorgiError("invalid-argument", f"a topic has no key {key!r}; the keys are {known}")
        if value is not None and not fixed.takes(value):
            text = f"{key} is {fixed.default} here ({fixed.what}), and cannot be {value!r}"
            raise CorgiError("invalid-argument", text)


def texts_to_record(wanted: Mapping[str, str | None]) -> dict[str, str | None]:
    """Return the values of a request that its topic records as written. None deletes one."""
    texts = {key: text for key, text in wanted.items() if key in KEYS}  # the others have one spelling, and are stored
    return {key: None if len(text or "") > _TEXT_CHARACTERS_MAX else text for key, text in texts.items()}


def _as_declared(entry: ConfigEntry, declaration: Declaration) -> ConfigEntry:
    text = declaration.texts.get(entry.key)
    if text is not None:
        return replace(entry, value=text, source=Source.TOPIC, read_only=False)
    if entry.key in APPLIED and APPLIED[entry.key].setting in declaration.inherited:
        return replace(entry, source=Source.CLUSTER)
    return entry


def _with_kafka_tiering(config: Mapping[str, str]) -> Mapping[str, str]:
    """Return settings in which Corgi's own local retention appears under Kafka's keys."""
    if not ParsedSettings.of(config).offloads:
        return config
    limits = zip(KAFKA_LOCAL_RETENTION, ParsedSettings.of(config).local_retention, strict=True)
    own = {key: str(limit) for key, limit in limits if limit != UNLIMITED}
    if KAFKA_REMOTE in config:
        return {**config, **own}
    others = {key: value for key, value in config.items() if key not in KAFKA_LOCAL_RETENTION}
    return others | own | {KAFKA_REMOTE: "true"}


def _check_tiering_hint(key: str, text: str | None, kind: Kind) -> None:
    if text is not None and not (text.lower() in ("true", "false") if kind is Kind.BOOLEAN else is_whole(text)):
        form = "true or false" if kind is Kind.BOOLEAN else "a whole number"
        raise CorgiError("invalid-argument", f"{key} must be {form}, not {text!r}")


def _checked(key: str, setting: str, text: str | None) -> dict[str, str | None]:
    """Validate one setting. Raises CorgiError "invalid-argument", naming the Kafka key."""
    try:
        check_settings({setting: text})
    except CorgiError as error:
        raise CorgiError("invalid-argument", error.message.replace(setting, key)) from None
    return {setting: text}


def list_value(config: Mapping[str, str], declaration: Declaration, key: str) -> list[str]:
    """Return the elements of a list-valued key. Raises CorgiError "invalid-argument" for any other key."""
    applied = APPLIED.get(key)
    if applied is None or applied.kind != Kind.LIST:
        raise CorgiError("invalid-argument", f"{key!r} is not a list, so it does not support append or subtract")
    text = declaration.texts.get(key, config.get(applied.setting, applied.default))
    return [word.strip() for word in text.split(",") if word.strip()]


def setting_of(key: str) -> str:
    """Return the name under which a Kafka key is stored."""
    return APPLIED[key].setting if key in APPLIED else _OWN.get(key, key)


def resets_except(keys: Mapping[str, object]) -> dict[str, str | None]:
    """Return a reset for every setting whose Kafka key is not in ``keys``."""
    left = {setting for setting, key in _BY_SETTING.items() if key not in keys}
    return dict.fromkeys(left | (KAFKA_HINTS - keys.keys()))


def _normalised(key: str, text: str) -> str:
    """Rewrite a value that Kafka accepts in the form of Corgi's setting. Return an invalid value unchanged."""
    if key == CLEANUP:
        return _cleanup(text)
    if key == KAFKA_REMOTE:
        return text.lower()
    if key == TIMESTAMP_TYPE:
        return _TIMESTAMP_TYPES.get(text.lower(), text)
    if key == DIRTY_RATIO:
        return _ratio(text)
    if key == "retention.bytes" and text.startswith("-") and text[1:].isdigit():
        return str(UNLIMITED)
    return "1" if text == "0" and key in ("retention.ms", "retention.bytes") else text


def _ratio(text: str) -> str:
    """Normalise a ratio. Java prints small numbers with an exponent, and some with 17 digits."""
    try:
        return f"{float(text):.6f}".rstrip("0").removesuffix(".")
    except ValueError:
        return text


def _cleanup(text: str) -> str:
    """Normalise a cleanup policy. Kafka accepts its elements in any order and with spaces."""
    words = sorted({word.strip().lower() for word in text.split(",") if word.strip()})
    return ",".join(words) or text
