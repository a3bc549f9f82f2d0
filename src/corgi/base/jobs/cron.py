"""Cron expressions in a time zone, with the daylight saving rules of Debian's cron.

A job at a fixed time of day runs once on both days on which the clocks change: at the end of the skipped hour, and in
the first of the repeated hours. A job with a wildcard in its hour or minute field follows elapsed time.
"""

from datetime import UTC, datetime, tzinfo
lazy from zoneinfo import ZoneInfo

lazy from cronsim import CronSim, CronSimError

from corgi.base.errors import CorgiError

CRON_CHARACTERS_MAX = 200
ZONE_CHARACTERS_MAX = 64
_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_HINT = 'use five fields (minute hour day month weekday) such as "0 3 * * MON-FRI", six with seconds first, or "@daily"'


def next_time_ms(cron: str, zone: str, after_ms: int, *, reverse: bool = False) -> int:
    """Return the expression's first time after ``after_ms`` (with ``reverse``, its last before), or -1 if none.

    Raises:
        CorgiError: "invalid-argument" for an invalid expression or an unknown time zone.
    """
    if len(cron) > CRON_CHARACTERS_MAX:
        raise CorgiError("invalid-argument", f"a cron expression may have at most {CRON_CHARACTERS_MAX} characters")
    fields, shift_ms = _ALIASES.get(cron.strip().lower(), cron).split(), 0
    if len(fields) == 6 and fields[0].isascii() and fields[0].isdigit() and int(fields[0]) < 60:
        shift_ms = int(fields.pop(0)) * 1000  # the library applies the daylight saving rules only to five fields
    start_ms = after_ms - shift_ms
    time_zone = _zone(zone)
    try:
        for time in CronSim(" ".join(fields), datetime.fromtimestamp(start_ms / 1000, time_zone), reverse=reverse):
            found_ms = int(time.timestamp()) * 1000
            if found_ms < start_ms if reverse else found_ms > start_ms:  # not so in the second of two repeated hours
                return found_ms + shift_ms
    except (CronSimError, ValueError, IndexError, OverflowError) as error:
        raise CorgiError("invalid-argument", f"invalid cron expression {cron!r}: {error}", hint=_HINT) from None
    return -1


def first_time_ms(cron: str, zone: str, now_ms: int) -> int:
    """Like ``next_time_ms``, but an expression that never matches is invalid too."""
    found_ms = next_time_ms(cron, zone, now_ms)
    if found_ms < 0:
        raise CorgiError("invalid-argument", f"the cron expression {cron!r} never matches", hint=_HINT)
    return found_ms


def _zone(name: str) -> tzinfo:
    if name == "UTC":
        return UTC
    try:
        if len(name) > ZONE_CHARACTERS_MAX or name == "localtime":  # which would differ between the nodes
            raise ValueError(name)
        return ZoneInfo(name)
    except KeyError, ValueError, OSError:
        text = f"unknown time zone {name[:ZONE_CHARACTERS_MAX]!r}"
        raise CorgiError("invalid-argument", text, hint='use an IANA name such as "Europe/Oslo"') from None
