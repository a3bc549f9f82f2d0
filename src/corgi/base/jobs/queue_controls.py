"""The controls of a consumer group in a queue topic: pauses, concurrency limits and rate limits.

They are stored with the group's settled set in every partition, and are the same on the wire and on disk.
"""

import re
from bisect import bisect_left, insort
from operator import attrgetter

import msgspec

from corgi.base.errors import CorgiError

KEY_LIMITS = ("key_concurrency", "key_rate")
LIMITS = (*KEY_LIMITS, "concurrency", "rate")
CONCURRENCY_MAX = 1_000_000
PAUSED_KEYS_MAX = 10_000  # of one consumer group in one partition
KEY_LIMITS_MAX = 1_000  # keys with limits of their own, likewise
KEY_BYTES_MAX = 1_024  # of a key that is paused, or has limits of its own
_RATE = re.compile(r"(\d{1,9}(?:\.\d{1,6})?)/(\d{1,6})?(s|m|h|d)", re.ASCII)
_UNIT_MS = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_KEY = attrgetter("key")
_INTERVAL_MS_MIN, _INTERVAL_MS_MAX = 0.001, 30 * 86_400_000


class OwnLimits(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The limits that one key has instead of its consumer group's. With 0 or "", the group's applies."""

    key: bytes
    key_concurrency: int = 0
    key_rate: str = ""


class OwnLimitsChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change of ``OwnLimits``. None keeps a value."""

    key: bytes
    key_concurrency: int | None = None
    key_rate: str | None = None

    @property
    def limits(self) -> dict[str, int | str]:
        """The limits that it sets, by name."""
        return {name: value for name in KEY_LIMITS if (value := getattr(self, name)) is not None}


class Controls(msgspec.Struct, frozen=True, array_like=True):
    """The controls in one partition. A limit of 0 or "" means no limit.

    Attributes:
        partitions: The number of partitions that share ``concurrency`` and ``rate``.
        paused_keys: In the order in which they were paused.
        key_limits: The keys with limits of their own, sorted (level 11). No declaration changes them.
    """

    paused: bool = False
    key_concurrency: int = 1
    key_rate: str = ""
    concurrency: int = 0
    rate: str = ""
    partitions: int = 1
    paused_keys: tuple[bytes, ...] = ()
    key_limits: tuple[OwnLimits, ...] = ()

    def of_key(self, key: bytes) -> tuple[int, str]:
        """Return the concurrency and the rate that apply to a key."""
        own = _own_limits(self, key)
        return own.key_concurrency or self.key_concurrency, own.key_rate or self.key_rate

    def stored_fields(self) -> tuple[object, ...]:
        """Return the fields for snapshots and fingerprints, without that of level 11 unless it is used."""
        return msgspec.structs.astuple(self)[: None if self.key_limits else -1]


NO_CONTROLS = Controls()


class ControlChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change of ``Controls``. None keeps a value. ``paused`` applies to ``key``, or else to the whole group."""

    paused: bool | None = None
    key: bytes | None = None
    key_concurrency: int | None = None
    key_rate: str | None = None
    concurrency: int | None = None
    rate: str | None = None
    partitions: int | None = None

    @property
    def limits(self) -> dict[str, int | str]:
        """The limits that it sets, by name."""
        return {name: value for name in LIMITS if (value := getattr(self, name)) is not None}


def interval_ms(rate: str, name: str = "rate") -> float:
    """Return the time between two messages at a rate such as "10/s" or "3/5m". Raises CorgiError "invalid-argument"."""
    found = _RATE.fullmatch(rate)
    if found is None:
        text = f"{name} must be a count per s, m, h or d, such as '10/s' or '3/5m', not {rate[:40]!r}"
        raise CorgiError("invalid-argument", text)
    count, period_ms = float(found[1]), int(found[2] or 1) * _UNIT_MS[found[3]]
    if not count or not _INTERVAL_MS_MIN <= period_ms / count <= _INTERVAL_MS_MAX:
        hint = "" if count else "to stop deliveries, pause the consumer group"
        raise CorgiError("invalid-argument", f"{name} must be from 1/30d to 1000000/s, not {rate!r}", hint=hint)
    return period_ms / count


def check_change(change: ControlChange) -> None:
    """Raise CorgiError "invalid-argument" for a value that is out of range."""
    if change.key is not None and len(change.key) > KEY_BYTES_MAX:
        text = f"a key of {len(change.key)} bytes cannot be paused; the limit is {KEY_BYTES_MAX}"
        raise CorgiError("invalid-argument", text)
    numbers = ("key_concurrency", change.key_concurrency, 1), ("concurrency", change.concurrency, 0)
    for name, number, minimum in (*numbers, ("partitions", change.partitions, 1)):
        if number is not None and not minimum <= number <= CONCURRENCY_MAX:
            raise CorgiError("invalid-argument", f"{name} must be from {minimum} to {CONCURRENCY_MAX}, not {number}")
    for name, rate in (("key_rate", change.key_rate), ("rate", change.rate)):
        if rate:
            interval_ms(rate, name)
    if change.concurrency and change.concurrency < (change.partitions or 1):
        text = f"concurrency={change.concurrency} cannot be divided among the topic's {change.partitions} partitions"
        raise CorgiError("invalid-argument", text, hint="raise the limit, or use a topic with one partition")


def check_own_limits(change: OwnLimits | OwnLimitsChange) -> None:
    """Raise CorgiError "invalid-argument" for a value that is out of range."""
    if len(change.key) > KEY_BYTES_MAX:
        text = f"a key of {len(change.key)} bytes cannot have its own limits; the limit is {KEY_BYTES_MAX}"
        raise CorgiError("invalid-argument", text)
    check_change(ControlChange(key_concurrency=change.key_concurrency or None, key_rate=change.key_rate))


def check_controls(controls: Controls) -> None:
    """Raise CorgiError "invalid-argument" unless changes could have led to these controls."""
    limits = ControlChange(None, None, controls.key_concurrency, controls.key_rate, controls.concurrency, controls.rate)
    check_change(limits)
    check_change(ControlChange(partitions=controls.partitions, key=max(controls.paused_keys, key=len, default=None)))
    if len(controls.paused_keys) > PAUSED_KEYS_MAX:
        raise CorgiError("invalid-argument", f"at most {PAUSED_KEYS_MAX} keys can be paused")
    keys = [own.key for own in controls.key_limits]
    if len(keys) > KEY_LIMITS_MAX or keys != sorted(set(keys)):
        raise CorgiError(
            "invalid-argument", f"at most {KEY_LIMITS_MAX} distinct, sorted keys can have their own limits"
        )
    for own in controls.key_limits:
        check_own_limits(own)


def changed_controls(controls: Controls, change: ControlChange) -> Controls:
    """Return the controls after a change. Raises CorgiError "invalid-argument"."""
    check_change(change)
    after = msgspec.structs.replace(controls, **change.limits, partitions=change.partitions or controls.partitions)
    if change.paused is None:
        return after
    if change.key is None:
        return msgspec.structs.replace(after, paused=change.paused)
    keys = [key for key in controls.paused_keys if key != change.key]
    if change.paused:
        if len(keys) >= PAUSED_KEYS_MAX:
            text = f"a consumer group can have at most {PAUSED_KEYS_MAX} paused keys in one partition"
            raise CorgiError("invalid-argument", text, hint="resume other keys, or pause the whole group")
        keys.append(change.key)
    return msgspec.structs.replace(after, paused_keys=tuple(keys))


def with_own_limits(controls: Controls, change: OwnLimitsChange) -> Controls:
    """Return the controls after a change of one key's limits. Raises CorgiError "invalid-argument"."""
    check_own_limits(change)
    after = msgspec.structs.replace(_own_limits(controls, change.key), **change.limits)
    limits = [own for own in controls.key_limits if own.key != change.key]
    if after != OwnLimits(change.key):
        if len(limits) >= KEY_LIMITS_MAX:
            text = f"at most {KEY_LIMITS_MAX} keys of one partition can have their own limits in a consumer group"
            raise CorgiError("invalid-argument", text, hint="remove the limits of other keys")
        insort(limits, after, key=_KEY)
    return msgspec.structs.replace(controls, key_limits=tuple(limits))


def _own_limits(controls: Controls, key: bytes) -> OwnLimits:
    at = bisect_left(controls.key_limits, key, key=_KEY)
    return next((own for own in controls.key_limits[at : at + 1] if own.key == key), OwnLimits(key))
