"""The stored form of a topic setting's value."""

from corgi.base.topics.setting_values import INT64_MAX
from corgi.base.topics.topic_settings import PUBLIC
from corgi.client.arguments import seconds_in


def is_duration(setting: str) -> bool:
    return setting in PUBLIC and setting.endswith("_ms")


def setting_text(setting: str, value: object) -> str:
    """Convert a value to text. A setting in milliseconds also accepts a duration, such as "7d"."""
    if not isinstance(value, str):
        return str(value).lower()
    if is_duration(setting) and value[-1:].isalpha():
        return str(round(min(seconds_in(value, setting) * 1000, 2 * INT64_MAX)))
    return value
