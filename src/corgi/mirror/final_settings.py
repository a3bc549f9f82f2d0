"""The settings that a copy gets at its promotion: those that its source has then, except for the overridden ones.

``promote`` does not know the ``--set`` options of the mirror. The mirror of a Kafka source therefore lists their keys
in a label of each copy. Without that label, a difference may be an override or a late change, and is only reported.
"""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from corgi.base.mirroring import mirrors
from corgi.base.support.decoding import decode_or_none
from corgi.base.topics.topic_settings import LABEL, ParsedSettings
from corgi.broker.kafka.topic_config import setting_of
from corgi.mirror.source import Settings

OVERRIDDEN = f"{LABEL}mirror_overrides"  # a JSON array of Kafka's configuration keys
_decode_keys = msgspec.json.Decoder(set[str]).decode


class FinalSettings(NamedTuple):
    """The ``changes`` for a copy, where None removes a setting, and the findings about it, or ""."""

    changes: dict[str, str | None]
    problem: str = ""
    warning: str = ""


def with_overridden(settings: Settings, keys: Iterable[str]) -> Settings:
    """Add the label that lists the overridden configuration keys."""
    return settings._replace(values=settings.values | {OVERRIDDEN: msgspec.json.encode(sorted(keys)).decode()})


def final_settings(name: str, config: Mapping[str, str], source: Settings) -> FinalSettings:
    """Compare the settings ``config`` of a copy with its source's, which were read without overrides."""
    keys = _overridden(config)
    if source.refusal and (not source.values or (keys is not None and _refused(source.refusal) - keys)):
        return FinalSettings({}, problem=f"the settings of {name} cannot be copied: {source.refusal}")
    kept = {mirrors.STATE, *mirrors.LINK, OVERRIDDEN}
    kept |= {setting_of(key) for key in keys or ()}
    wanted = {**dict.fromkeys(config), **source.values}
    changes = {key: value for key, value in sorted(wanted.items()) if key not in kept and config.get(key) != value}
    if keys is not None or not changes:
        return FinalSettings(changes)
    listed = ", ".join(
        f"{key} is {config.get(key, 'unset')} here and {value or 'unset'} there" for key, value in changes.items()
    )
    text = f"{name} keeps settings that differ from the source's ({listed}); unless --set chose them, alter the topic"
    return FinalSettings({}, warning=text)


def _overridden(config: Mapping[str, str]) -> set[str] | None:
    """Return the overridden configuration keys, or None if they are unknown."""
    if ParsedSettings.of(config).mirror_source.startswith(mirrors.CORGI_SCHEMES):
        return set()
    return decode_or_none(_decode_keys, config.get(OVERRIDDEN, ""))


def _refused(refusal: str) -> set[str]:
    return set(re.findall(r"(?:^|; )([a-z.]+)=", refusal))
