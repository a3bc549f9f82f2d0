"""Generated defaults of the values that a flow reads, which every replay must get again.

A stored value can lack a field: another program has sent it, or a deploy has added the field. A default factory such as
``uuid4`` would then give each replay another value. The first one is therefore stored, before the flow's next effect.
"""

from contextlib import suppress
from typing import Any

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.jobs import flows
from corgi.base.jobs.flows import Entry, EntryKind
from corgi.client.codecs import Codec, codec_for
from corgi.client.flows.replay.flow import Flow
from corgi.client.flows.replay.stored_values import decoded, stored_value
from corgi.client.value_types import ValueType
from corgi.client.values.factories import Path, generated_fields
from corgi.client.values.parts import with_parts
from corgi.client.values.supplements import supplement_of

Fields = list[tuple[Any, Path]]
_PLAIN = (type(None), bool, int, float, str)


def replayed_value(flow: Flow, type_: ValueType, entry: Entry, name: str) -> Any:
    """Like ``stored_value``, with the generated defaults of the first attempt that has read it."""
    value = stored_value(type_.decode, entry, name)
    if type_.has_factories:
        keep(flow, fields_in(type_, value, entry.value), entry.kind, entry.name)
    return value


def fields_in(type_: ValueType, value: object, data: bytes | None) -> Fields:
    """Return the fields of a decoded value that default factories have filled."""
    if data and type_.has_factories:
        with suppress(msgspec.DecodeError):
            return list(generated_fields(value, msgspec.json.decode(data)))
    return []


def keep(flow: Flow, fields: Fields, *source: object) -> None:
    """Give these fields their stored values, or store them. ``source`` identifies their value in a loaded journal."""
    new = []
    for record, path in fields:
        name, part = flows.derived_token(*source, path).decode(), getattr(record, str(path[-1]))
        with suppress(CorgiError):  # its class has no encoding, or a deploy has changed that class
            if (stored := flow.journal.get(EntryKind.GENERATED, name)) is not None:
                with_parts(record, {path[-1]: decoded(_codec(part, stored.text).decode, stored)})
                continue
            class_name = "" if type(part) in _PLAIN else type(part).__name__
            if len(data := _codec(part, class_name).encode(part)) <= flows.VALUE_BYTES_MAX:
                new.append(Entry(EntryKind.GENERATED, name, bytes(data), 0, class_name, supplement=supplement_of(data)))
    if new:
        flow.store_later(new, [])


def _codec(part: object, class_name: str) -> Codec[Any]:
    class_: Any = type(part) if class_name else Any
    return codec_for(class_, "json")
