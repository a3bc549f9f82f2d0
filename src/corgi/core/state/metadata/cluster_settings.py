"""Settings of the whole cluster, which an operator changes at run time. They are a record in `__meta/0`.

The retention defaults are copied into a topic when it is created, so changing them never deletes stored messages.
"""

from collections.abc import Mapping
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.limits import TRANSACTION_IDLE_S
from corgi.base.topics.part_names import holds_letters
from corgi.base.topics.setting_values import UNLIMITED
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.core.state.metadata.settings import check_settings

TRANSACTION_TIMEOUT = "transaction_timeout_max_ms"
TRANSACTION_TIMEOUT_MS_MAX = 12 * 3600 * 1000  # well below the expiry of an idle producer
OFFSET_EXPIRY = "offset_expiry_ms"
TRANSACTIONAL_ID_EXPIRY = "transactional_id_expiry_ms"
EXPIRY_MS_MIN = 60_000  # a client repeats a request for less than this
EXPIRY_MS_MAX = 10 * 366 * 86_400_000
RETENTION = ("retention_ms", "retention_bytes")
# The record also holds these two, which are not changed as settings (ADR 48).
STORE_LOCATION = "object_store"  # for the nodes that have no such setting
STORE_TARGET = "object_store_target"  # the location that `corgi store move` has named


class ClusterSetting(NamedTuple):
    """A setting's default, its name among Kafka's broker keys (if any), and its meaning."""

    default: str
    kafka_key: str
    what: str


CLUSTER_SETTINGS = {
    "retention_ms": ClusterSetting(str(UNLIMITED), "log.retention.ms", "the retention time of new topics"),
    "retention_bytes": ClusterSetting(str(UNLIMITED), "log.retention.bytes", "the partition size limit of new topics"),
    TRANSACTION_TIMEOUT: ClusterSetting(
        "900000", "transaction.max.timeout.ms", "the longest transaction timeout of a Kafka producer"
    ),
    OFFSET_EXPIRY: ClusterSetting(str(UNLIMITED), "", "when an idle consumer group expires"),
    TRANSACTIONAL_ID_EXPIRY: ClusterSetting(
        str(int(TRANSACTION_IDLE_S * 1000)),
        "transactional.id.expiration.ms",
        "when an idle transactional ID expires",
    ),
}


def check_cluster_settings(changes: Mapping[str, str | None]) -> None:
    """Raise CorgiError "invalid-argument" for an unknown key or an invalid value. None selects the default."""
    for key, text in changes.items():
        if key not in CLUSTER_SETTINGS:
            known = ", ".join(CLUSTER_SETTINGS)
            raise CorgiError("invalid-argument", f"a cluster has no setting {key[:100]!r}; the settings are {known}")
        if key in RETENTION:
            check_settings({key: text})
        elif text is None or (key, text) == (OFFSET_EXPIRY, str(UNLIMITED)):
            continue
        elif key == TRANSACTION_TIMEOUT:
            _check_number(key, text, 1, TRANSACTION_TIMEOUT_MS_MAX)
        else:
            _check_number(key, text, EXPIRY_MS_MIN, EXPIRY_MS_MAX)


def effective(stored: Mapping[str, str]) -> dict[str, str]:
    """Return every setting, with the default of those that are not stored."""
    return {key: stored.get(key, setting.default) for key, setting in CLUSTER_SETTINGS.items()}


def transaction_timeout_max_ms(stored: Mapping[str, str]) -> int:
    """Return the longest transaction timeout that a Kafka producer may request."""
    return int(effective(stored)[TRANSACTION_TIMEOUT])


def offset_expiry_ms(stored: Mapping[str, str]) -> int:
    """Return how long a consumer group may be idle before its offsets are deleted, or UNLIMITED."""
    return int(effective(stored)[OFFSET_EXPIRY])


def transactional_id_expiry_ms(stored: Mapping[str, str]) -> int:
    """Return how long a transactional ID may be idle before it is forgotten."""
    return int(effective(stored)[TRANSACTIONAL_ID_EXPIRY])


def topic_defaults(stored: Mapping[str, str], name: str, config: Mapping[str, str]) -> dict[str, str]:
    """Return the retention settings that a topic gets unless it has its own.

    Queues, dead letters and retries are unfinished work, and a compacted topic is state. They get none, and
    neither does a mirrored topic, which has the settings of its source.
    """
    settings = ParsedSettings.of(config)
    if settings.mirror or settings.queues or holds_letters(name) or settings.cleanup == "compact":
        return {}
    return {key: stored[key] for key in RETENTION if key in stored}


def _check_number(key: str, text: str, lowest: int, highest: int) -> None:
    is_number = text.isascii() and text.isdigit() and len(text) < 20
    if not is_number or not lowest <= int(text) <= highest:
        what = f"a whole number from {lowest} to {highest}"
        raise CorgiError("invalid-argument", f"{key} must be {what}, not {text[:100]!r}")
