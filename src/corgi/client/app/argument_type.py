"""The types of a function's argument and result, as the programs of different deploys compare them (ADR 92).

Each job has the hash of its argument's type in a header. The hash covers every field and constraint, at any depth.
`str` and `bytes` are not stored as JSON, so they have their names as hashes, by which every worker knows the format.
"""

import warnings
from contextlib import suppress
from functools import cached_property
from hashlib import blake2b
from typing import Any

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.jobs.declarations import TYPE_HASH_BYTES_MAX
from corgi.client.codecs import Codec, codec_for
from corgi.client.decoding import DECODER_LOCK
from corgi.client.value_types import ValueType
from corgi.client.values.parts import RefusalError
from corgi.client.values.supplements import Classes, facts_in, restored, with_facts
from corgi.client.values.unions import WidenedReader, classes_of

NO_ARGUMENT = sentinel("NO_ARGUMENT")
_TEXT, _BYTES, _NONE = b"str", b"bytes", b"none"
_NOT_JSON = (_TEXT, _BYTES, _NONE)
_REMARKS = ("title", "description", "default", "examples")  # a default may differ in each process
_UNHASHED = ("cls", "default", "default_factory", "extra", "extra_json_schema")  # the same in ``msgspec.inspect``
_BY_NAME = ("properties", "$defs")


class ArgumentType:
    """An annotation, or NO_ARGUMENT."""

    def __init__(self, annotation: Any, function: str) -> None:
        self._annotation = annotation
        self._subject = f"the argument of {function}"

    @cached_property
    def hash(self) -> bytes:
        for annotation, name in ((str, _TEXT), (bytes, _BYTES), (NO_ARGUMENT, _NONE)):
            if self._annotation is annotation:
                return name
        with DECODER_LOCK:
            info = msgspec.inspect.type_info(self._annotation)
        encoded = msgspec.json.encode(_described(info, {}), order="sorted")
        return blake2b(encoded, digest_size=TYPE_HASH_BYTES_MAX // 2).hexdigest().encode()

    @cached_property
    def _codec(self) -> Codec[Any]:
        return codec_for(self._annotation, "json")

    @cached_property
    def classes(self) -> Classes:
        return classes_of(self._annotation)

    def with_classes(self, value: bytes) -> bytes:
        """Supplement an encoded argument with the classes of its fields. Raises "codec"."""
        return self._supplemented(value, classes=self.classes)

    def _supplemented(self, value: bytes, **facts: object) -> bytes:
        try:
            return with_facts(value, msgspec.structs.replace(facts_in(value), **facts))
        except RefusalError as refusal:
            raise CorgiError("codec", f"{self._subject}: {refusal}", hint=refusal.hint) from None

    def as_submitted(self, argument: object, value: bytes) -> object:
        """Return a decoded argument of another type with the classes that it was submitted with. Raises "codec"."""
        if not self.classes or not (sent := facts_in(value).classes):
            return argument
        try:
            return restored(WidenedReader(sent, self.classes).corrected(argument, msgspec.json.decode(value)), value)
        except RefusalError as refusal:
            raise CorgiError("codec", f"{self._subject}: {refusal}", hint=refusal.hint) from None

    def converted(self, value: bytes, sent_hash: bytes) -> tuple[object, ...]:
        """Return an argument that was stored in another format, as a tuple with no or one item. Raises "codec"."""
        if self.hash in (_TEXT, _BYTES) and sent_hash not in _NOT_JSON:
            try:
                with DECODER_LOCK:
                    return (msgspec.json.decode(value, type=self._annotation),)
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                hint = "widen the function's annotation again, and retry the job"
                raise CorgiError("codec", f"{self._subject}: {error}", hint=hint) from error
        if sent_hash in (_TEXT, _BYTES) and self.hash not in _NOT_JSON:
            # If the type has no place for it, the submitter may have encoded the JSON itself.
            with suppress(msgspec.ValidationError, UnicodeDecodeError), DECODER_LOCK:
                sent = value.decode() if sent_hash == _TEXT else value
                return (msgspec.convert(sent, self._annotation, builtin_types=(bytes,)),)
        return ()

    def loss(self, value: bytes, sent_hash: bytes, argument: object) -> str:
        """Describe the first part of a stored value that its decoded argument lacks, or return ""."""
        if self.hash == _NONE:
            return f"{self._subject} is unknown"
        if self.hash in _NOT_JSON or sent_hash in _NOT_JSON:
            return ""
        # The codec would refuse a class that only ``as_submitted`` chooses.
        kept = self._codec.encode(self._codec.decode(value) if self.classes else argument)
        difference = _difference(msgspec.json.decode(value), msgspec.json.decode(kept), "$")
        return difference and f"{self._subject}: {difference}"


class ReturnedType(ArgumentType):
    """The annotation of a result, which a flow compares with that of a child's code."""

    def __init__(self, annotation: Any, function: str, declared: ValueType) -> None:
        super().__init__(annotation, function)
        self._subject = f"the result of {function}"
        self._declared = declared

    def with_hash(self, value: bytes) -> bytes:
        """Supplement an encoded result with the hash, unless it is raw. Raises "codec"."""
        return value if self._declared.is_raw else self._supplemented(value, type=self.hash.decode())

    def loss_in_result(self, value: bytes, sent_hash: bytes) -> str:
        """Describe what a flow would not receive of a result, or return ""."""
        try:
            return self.loss(value, sent_hash, self._declared.decode(value))
        except CorgiError as error:
            return error.message


def _described(info: object, seen: dict[object, int]) -> object:
    """Return a part of ``msgspec.inspect.type_info`` as plain data. ``seen`` numbers the classes, which may recur."""
    if isinstance(info, tuple):
        return [_described(one, seen) for one in info]
    if not isinstance(info, msgspec.Struct):
        return repr(info)
    if (cls := getattr(info, "cls", None)) is not None:
        if cls in seen:
            return seen[cls]
        seen[cls] = len(seen)
    if isinstance(info, msgspec.inspect.EnumType):
        return [repr(member.value) for member in info.cls]
    if isinstance(info, msgspec.inspect.CustomType):
        return _described_class(info.cls, seen)
    parts = {name: _described(getattr(info, name), seen) for name in info.__struct_fields__ if name not in _UNHASHED}
    return type(info).__name__, parts


def _described_class(cls: Any, seen: dict[object, int]) -> object:
    """Describe a class that msgspec does not know. The schema of a Pydantic model may fail, or omit fields."""
    schema = None
    with suppress(Exception), warnings.catch_warnings(action="ignore"):
        schema = _without_remarks(cls.model_json_schema())
    fields: dict[str, object] = {}
    for name, field in getattr(cls, "model_fields", {}).items():
        fields[name] = None
        with suppress(TypeError, NameError), DECODER_LOCK:
            fields[name] = _described(msgspec.inspect.type_info(field.annotation), seen)
    return schema, fields


def _without_remarks(schema: object, *, has_names: bool = False) -> object:
    """``has_names``: the keys are the names of fields or classes, and no keywords."""
    if isinstance(schema, list):
        return list(map(_without_remarks, schema))
    if not isinstance(schema, dict):
        return schema
    return {
        str(key): _without_remarks(value, has_names=not has_names and key in _BY_NAME)
        for key, value in schema.items()
        if has_names or key not in _REMARKS
    }


def _difference(sent: object, kept: object, path: str) -> str:
    """Describe where ``kept`` lacks something of ``sent``. It may have more fields, and its sets another order."""
    if isinstance(sent, dict) and isinstance(kept, dict):
        if unknown := [name for name in sent if name not in kept]:
            return f"the field `{path}.{unknown[0]:.100}` is unknown"
        return next(filter(None, (_difference(sent[name], kept[name], f"{path}.{name:.100}") for name in sent)), "")
    if isinstance(sent, list) and isinstance(kept, list) and len(sent) <= len(kept):
        found = _first_difference(sent, kept, path)
        by_value = (sorted(items, key=msgspec.json.encode) for items in (sent, kept))
        return found and _first_difference(next(by_value), next(by_value), path) and found
    return "" if sent == kept else f"the value at `{path}` would change"


def _first_difference(sent: list[object], kept: list[object], path: str) -> str:
    return next(filter(None, (_difference(one, kept[at], f"{path}[{at}]") for at, one in enumerate(sent))), "")
