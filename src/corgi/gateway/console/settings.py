"""Topic settings as the console shows and accepts them. Those in milliseconds are durations here."""

from collections.abc import Mapping

from corgi._internal import is_duration, setting_text
from corgi.base.errors import CorgiError
from corgi.base.topics.setting_values import INT64_MAX, UNLIMITED, integer
from corgi.base.topics.topic_settings import PUBLIC

_UNITS = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms"))


def shown_value(setting: str, text: str) -> str:
    """Format a stored value. A duration is exact, and can be typed in as it is shown."""
    ms = integer(text) if is_duration(setting) else None
    if ms is None or ms == 0:
        return text
    if ms in (UNLIMITED, INT64_MAX):
        return "no limit"
    parts = []
    for size, unit in _UNITS:
        amount, ms = divmod(ms, size)
        parts += [f"{amount}{unit}"] if amount else []
    return "".join(parts)


def value_in_force(setting: str, config: Mapping[str, str]) -> str:
    """Format a topic's value of a setting, or the default that applies."""
    if setting in config:
        return shown_value(setting, config[setting])
    default = PUBLIC[setting].default_text
    return f"the default ({shown_value(setting, default)})" if default else "the default"


def parse_value(setting: str, typed: str) -> str:
    """Return the stored form of a typed value. Raises "invalid-argument", also for a duration without a unit."""
    if is_duration(setting) and not typed[-1:].isalpha() and integer(typed) not in (0, UNLIMITED):
        raise CorgiError("invalid-argument", f"{setting} needs a unit, as in 7d, 12h or 500ms, and not {typed[:40]!r}")
    text = setting_text(setting, typed)
    PUBLIC[setting].values.check(setting, text)
    return text
