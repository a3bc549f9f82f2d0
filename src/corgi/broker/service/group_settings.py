"""Settings of share groups and KIP-848 consumer groups, with the names and units of Kafka's group configuration.

Values are stored as text. Every stored value has passed ``check_setting``.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from corgi.base.errors import CorgiError

LOCK = "share.record.lock.duration.ms"
ATTEMPTS = "share.delivery.count.limit"
START = "share.auto.offset.reset"
PAUSE = "corgi.retry.delay.ms"
ISOLATION = "share.isolation.level"
LOCKS_MAX = "share.partition.max.record.locks"
RENEW_ENABLED = "share.renew.acknowledge.enable"

# Each of these exists once with the prefix SHARE and once with CONSUMER.
SHARE, CONSUMER = "share.", "consumer."
SESSION = "session.timeout.ms"
HEARTBEAT = "heartbeat.interval.ms"
ASSIGNMENT_INTERVAL = "assignment.interval.ms"
OFFLOAD = "assignor.offload.enable"

BY_DURATION = "by_duration:"
BOOLEANS = ("true", "false")

_DIGITS_MAX = 12
_DURATION = re.compile(
    r"P(?=.)(?:(\d{1,9})D)?(?:T(?=.)(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,12})(?:[.,](\d{0,9}))?S)?)?",
    re.ASCII | re.IGNORECASE,
)


class Setting(NamedTuple):
    """An integer from ``minimum`` to ``maximum``, or one of ``choices``."""

    default: str
    description: str
    minimum: int = 0
    maximum: int = 0
    choices: tuple[str, ...] = ()


class MemberTiming(NamedTuple):
    """How a coordinator paces the members of a group."""

    session_ms: int
    heartbeat_ms: int
    assignment_interval_ms: int


class ShareSettings(NamedTuple):
    """The settings of a share group.

    Attributes:
        lock_s: How long a member holds a message.
        attempts: The number of deliveries after which a message is dead-lettered.
        pause_s: How long a released message waits for its redelivery.
        start: Where a new group starts: "earliest", "latest", so many ms in the past, or None to let the topic decide.
        locks_max: The limit on in-flight messages per partition, over all members; None if it is not set.
    """

    lock_s: float
    attempts: int
    pause_s: float
    start: str | int | None
    read_committed: bool
    locks_max: int | None
    renew_enabled: bool
    timing: MemberTiming


def _member_settings(prefix: str, heartbeat_ms: int) -> dict[str, Setting]:
    return {
        prefix + SESSION: Setting("45000", "How long a member may go without a heartbeat", 1_000, 3_600_000),
        prefix + HEARTBEAT: Setting(str(heartbeat_ms), "The time between a member's heartbeats", 100, 600_000),
        prefix + ASSIGNMENT_INTERVAL: Setting("0", "The minimum time between two assignments", 0, 15_000),
        prefix + OFFLOAD: Setting("true", "No effect: assignments never block the coordinator", choices=BOOLEANS),
    }


SETTINGS: Mapping[str, Setting] = {
    LOCK: Setting("30000", "How long a member holds a message unless it renews the lock", 1_000, 3_600_000),
    ATTEMPTS: Setting("5", "How often a message is delivered before it is dead-lettered", 1, 1_000),
    START: Setting(
        "latest",
        "Where a new group starts; if unset, earliest in topics with queues",
        choices=("earliest", "latest", f"{BY_DURATION}PnDTnHnMn.nS"),
    ),
    PAUSE: Setting("0", "How long a released message, and its queue, wait for the redelivery", 0, 604_800_000),
    ISOLATION: Setting(
        "read_uncommitted",
        "Whether messages of open and aborted transactions are delivered",
        choices=("read_uncommitted", "read_committed"),
    ),
    LOCKS_MAX: Setting("2000", "In-flight messages per partition; if unset, the limit is per member", 1, 10_000),
    RENEW_ENABLED: Setting("true", "Whether members may renew their locks", choices=BOOLEANS),
    **_member_settings(SHARE, 5_000),
    **_member_settings(CONSUMER, 1_000),
}


def check_setting(key: str, value: str) -> str:
    """Return the value in the form in which it is stored. Raises CorgiError "invalid-argument"."""
    setting = SETTINGS.get(key)
    if setting is None:
        raise CorgiError("invalid-argument", f"unknown group setting {key!r}; the settings are {', '.join(SETTINGS)}")
    value = value.strip()
    if key == START and value.lower().startswith(BY_DURATION):
        duration = value[len(BY_DURATION) :]
        _duration_ms(duration)
        return BY_DURATION + duration.upper()
    if setting.choices:
        if value.lower() not in setting.choices:
            raise CorgiError("invalid-argument", f"{key} must be one of {', '.join(setting.choices)}, not {value!r}")
        return value.lower()
    is_number = value.isascii() and value.isdigit() and len(value) <= _DIGITS_MAX
    if not (is_number and setting.minimum <= int(value) <= setting.maximum):
        text = f"{key} must be an integer from {setting.minimum} to {setting.maximum}, not {value!r}"
        raise CorgiError("invalid-argument", text)
    return str(int(value))


def check_combination(stored: Mapping[str, str]) -> None:
    """Raise CorgiError "invalid-argument" if members would time out between two heartbeats."""
    for prefix in (SHARE, CONSUMER):
        timing = timing_of(stored, prefix)
        if timing.session_ms <= timing.heartbeat_ms:
            text = f"{prefix}{SESSION} ({timing.session_ms}) must exceed {prefix}{HEARTBEAT} ({timing.heartbeat_ms})"
            raise CorgiError("invalid-argument", text)


def timing_of(stored: Mapping[str, str], prefix: str) -> MemberTiming:
    """Return the timing of a share group (prefix SHARE) or of a consumer group (CONSUMER)."""
    return MemberTiming(*[_number(stored, prefix + key) for key in (SESSION, HEARTBEAT, ASSIGNMENT_INTERVAL)])


def settings_of(stored: Mapping[str, str]) -> ShareSettings:
    """Parse the stored settings of a share group, ignoring unknown keys."""
    start = stored.get(START)
    return ShareSettings(
        lock_s=_number(stored, LOCK) / 1000,
        attempts=_number(stored, ATTEMPTS),
        pause_s=_number(stored, PAUSE) / 1000,
        start=_duration_ms(start[len(BY_DURATION) :]) if start and start.startswith(BY_DURATION) else start,
        read_committed=stored.get(ISOLATION) == "read_committed",
        locks_max=int(stored[LOCKS_MAX]) if LOCKS_MAX in stored else None,
        renew_enabled=stored.get(RENEW_ENABLED) != "false",
        timing=timing_of(stored, SHARE),
    )


def _number(stored: Mapping[str, str], key: str) -> int:
    return int(stored.get(key, SETTINGS[key].default))


def _duration_ms(text: str) -> int:
    found = _DURATION.fullmatch(text)
    if found is None:
        raise CorgiError("invalid-argument", f"{START} needs an ISO 8601 duration such as PT1H30M, not {text[:50]!r}")
    days, hours, minutes, seconds = (int(part or 0) for part in found.groups()[:4])
    return (((days * 24 + hours) * 60 + minutes) * 60 + seconds) * 1000 + int((found[5] or "").ljust(3, "0")[:3])
