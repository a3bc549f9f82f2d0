"""The supplement of a value: the facts that its encoding cannot hold, and that a reader restores.

It travels beside the encoding, so readers that do not know it are not affected. It has the encoding's checksum, because
a program may copy the headers of one message to another.
"""

from collections.abc import Sequence
from datetime import datetime, time, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import Any
from zlib import crc32
from zoneinfo import ZoneInfo

import msgspec

from corgi.base.jobs.job_results import SUPPLEMENT, SUPPLEMENT_BYTES_MAX, supplement_in
from corgi.base.records import Header
from corgi.client.arguments import Headers, as_bytes, header_list
from corgi.client.messages import Message
from corgi.client.values.defaults import restore_defaults
from corgi.client.values.parts import (
    DEPTH_MAX,
    SCALARS,
    SETS,
    Place,
    RefusalError,
    is_model,
    is_record,
    parts_of,
    with_parts,
)

Classes = dict[str, dict[str, tuple[str, ...]]]  # by the name of a record, and then by the key of a field


class Facts(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the encoding of one value lacks. This is stored, so fields are only added.

    Attributes:
        zone: The IANA time zone of a datetime or a time or, if the format has only UTC, an offset in seconds.
        fields_set: The keys of the fields of a Pydantic model that were set, unless all were, and are encoded.
        parts: The facts of its parts, each with the places that share them. No places means every part.
        is_raw: The encoding is the text or the bytes themselves, although it looks like JSON.
        classes: The names of the classes that the writer's fields declare. Only a job's whole argument has them.
        type: The hash of the writer's type. Only the whole result of a flow's child has it.
    """

    zone: str | int | None = None
    fields_set: tuple[str, ...] | None = None
    parts: tuple[tuple[tuple[Place, ...], Facts], ...] = ()
    is_raw: bool = False
    classes: Classes | None = None
    type: str = ""


class Supplemented(bytes):
    """An encoding with a supplement. Code that stores it must store both, with the functions below."""

    supplement = b""


_SUPPLEMENT = msgspec.json.Decoder(tuple[int, Facts])


def supplemented(data: bytes, supplement: bytes | None) -> bytes:
    """Join an encoding and its supplement, for a codec to decode."""
    if not supplement:
        return data
    joined = Supplemented(data)
    joined.supplement = supplement
    return joined


def supplement_of(data: bytes | None) -> bytes:
    return data.supplement if type(data) is Supplemented else b""


def with_supplement(data: bytes | None, headers: Headers | None = None) -> tuple[Header, ...]:
    """Return the headers of a new message with this value. They lose the supplement of any other value."""
    kept = [header for header in header_list(headers) if header[0] != SUPPLEMENT] if headers is not None else []
    return (*kept, (SUPPLEMENT, data.supplement)) if type(data) is Supplemented else tuple(kept)


def headers_for(data: bytes | None, headers: Headers | None) -> Headers | None:
    """Like ``with_supplement``, but return the usual headers as they are, which is faster."""
    is_plain = headers is None or (type(headers) is dict and SUPPLEMENT not in headers)
    return headers if is_plain and type(data) is not Supplemented else with_supplement(data, headers)


def message_with(data: bytes | None, key: object, headers: Headers | None = None, topic: str = "") -> Message[bytes]:
    """Return a new message with this value and its supplement."""
    return Message(
        topic, key=as_bytes(key, "key"), value=as_bytes(data, "value"), headers=with_supplement(data, headers)
    )


def value_of(data: bytes | None, headers: Sequence[Header]) -> bytes | None:
    """Return a message's value, joined with the supplement in its headers."""
    return data and supplemented(data, supplement_in(headers))


def with_facts(data: bytes, facts: Facts | None) -> bytes:
    """Supplement an encoding. Raises RefusalError."""
    if facts is None:
        return data
    supplement = msgspec.json.encode((crc32(data), facts))
    if len(supplement) > SUPPLEMENT_BYTES_MAX:
        problem = (
            f"needs {len(supplement)} bytes for its time zones and set fields; the limit is {SUPPLEMENT_BYTES_MAX}"
        )
        raise RefusalError(problem, "split the value, or store it elsewhere and pass on its location")
    return supplemented(data, supplement)


def facts_in(data: bytes) -> Facts:
    """Return the facts in the supplement of an encoding."""
    try:
        checksum, facts = _SUPPLEMENT.decode(supplement_of(data) or b"[0,{}]")
    except msgspec.DecodeError:  # ``restored`` reports it
        return Facts()
    return facts if checksum == crc32(data) else Facts()


def restored(value: Any, data: bytes) -> Any:
    """Return a decoded value with the facts in the supplement of its encoding. Raises ValueError."""
    if type(data) is not Supplemented:
        return value
    try:
        checksum, facts = _SUPPLEMENT.decode(data.supplement)
        return _restored(value, facts) if checksum == crc32(data) else value
    except (
        msgspec.DecodeError,
        ValueError,
        KeyError,
        OSError,
        OverflowError,
    ) as error:  # also a time zone that is not installed
        raise ValueError(f"cannot apply its {SUPPLEMENT}: {error}") from error


def facts_of(value: Any, *, with_offsets: bool, depth: int = 0) -> Facts | None:
    """Return what the encoding of a value will lack, if anything. Raises RefusalError."""
    if isinstance(value, datetime | time):
        offset = value.utcoffset() if with_offsets and isinstance(value, datetime) else None
        zone = zone_name(value) or (int(offset.total_seconds()) if offset else None)
        return None if zone is None else Facts(zone)
    if (parts := parts_of(value)) is None:
        return None
    if depth >= DEPTH_MAX:
        problem = f"contains itself, or is nested more than {DEPTH_MAX} levels deep"
        raise RefusalError(problem, "flatten the value, and replace references to its owners with their IDs")
    groups: dict[Facts, list[Place]] = {}
    for place, part in parts.items():
        try:
            if type(part) not in SCALARS and (facts := facts_of(part, with_offsets=with_offsets, depth=depth + 1)):
                groups.setdefault(facts, []).append(place)
        except RefusalError as refusal:
            raise refusal.at(place) from None
    if not is_record(value) and [len(places) for places in groups.values()] == [len(parts)]:
        groups = {facts: [] for facts in groups}
    elif isinstance(value, SETS):  # a reader has the members in another order, so the comparison refuses this
        groups = {}
    fields_set = _fields_set(value)
    if fields_set is None and not groups:
        return None
    return Facts(None, fields_set, tuple([(tuple(places), facts) for facts, places in groups.items()]))


def zone_name(value: datetime | time) -> str | None:
    return value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None


def _fields_set(value: Any) -> tuple[str, ...] | None:
    if not is_model(type(value)):
        return None
    names, keys = value.model_fields_set, _keys_of(value.__class__)
    if names.issuperset(keys) and not _omits_a_field(value):
        return None
    return tuple(sorted([keys[name][0] if name in keys else name for name in names]))


def _omits_a_field(model: Any) -> bool:
    return any(is_omitted(getattr(model, name)) for name, is_omitted in _exclusions(model.__class__))


@lru_cache(maxsize=1024)
def _exclusions(model: Any) -> list[tuple[str, Any]]:
    """Return the fields that an encoding may lack, each with the test of its value."""
    tests = [(name, field.exclude, getattr(field, "exclude_if", None)) for name, field in model.model_fields.items()]
    return [(name, (lambda _: True) if always else test) for name, always, test in tests if always or test]


@lru_cache(maxsize=1024)
def _keys_of(model: Any) -> dict[str, tuple[str, ...]]:
    """Return the key under which each field is written, and then those that other deploys may have given it."""
    keys = {name: field.serialization_alias or name for name, field in model.model_fields.items()}
    written = set(keys.values())
    found = {}
    for name, field in model.model_fields.items():
        others = [name, *getattr(field.validation_alias, "choices", [field.validation_alias])]
        found[name] = (keys[name], *[one for one in others if isinstance(one, str) and one not in written])
    return found


def _restore_fields_set(model: Any, sent: frozenset[str]) -> None:
    """An excluded field may have been set, although the encoding lacks it."""
    names, keys = model.model_fields_set, _keys_of(model.__class__)
    names.intersection_update(sent.difference(keys))  # the extra fields
    names.update([name for name, own in keys.items() if not sent.isdisjoint(own)])
    restore_defaults(model)


def _restored(value: Any, facts: Facts) -> Any:
    """Pass over the facts that do not suit the value, since the reader's type may differ from the writer's."""
    if facts.zone is not None and isinstance(value, datetime | time):
        zone = ZoneInfo(facts.zone) if isinstance(facts.zone, str) else timezone(timedelta(seconds=facts.zone))
        return _in_zone(value, zone) if isinstance(value, datetime) else value.replace(tzinfo=zone)
    if facts.fields_set is not None and is_model(type(value)):
        _restore_fields_set(value, frozenset(facts.fields_set))
    if not facts.parts or not (parts := parts_of(value)):
        return value
    for places, inner in facts.parts:
        for place in places or list(parts):
            if place in parts:
                parts[place] = _restored(parts[place], inner)
    return with_parts(value, parts)


def _in_zone(moment: datetime, zone: tzinfo) -> datetime:
    """Keep the instant, and if possible the wall clock, which ``astimezone`` moves out of a skipped hour."""
    for fold in (0, 1):
        if (local := moment.replace(tzinfo=zone, fold=fold)).utcoffset() == moment.utcoffset():
            return local
    return moment if moment.tzinfo is None else moment.astimezone(zone)
