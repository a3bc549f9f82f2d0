"""aiokafka's compiled codec of record batches, without the client around it.

``import aiokafka`` loads a whole Kafka client, which costs 12 MB and 0.1 s more than the codec alone (CPython 3.11).
So the codec is imported under empty placeholders for its parent packages, which are then removed. A program that
uses aiokafka itself imports the real packages as usual.

The module is private to aiokafka, so any release may move or change it. If it is missing, or encodes or decodes a
sample differently, ``base/python_codec`` takes its place, with a warning.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import importlib.util
import sys
import types
import warnings
from collections.abc import Iterator
from typing import TYPE_CHECKING, Protocol, cast

from corgi.base import python_codec
from corgi.base.batch import MAGIC
from corgi.base.command import Buffer

if TYPE_CHECKING:
    from importlib.abc import Loader

_NAME = "aiokafka.record._crecords.default_records"
_ERRORS = "aiokafka.errors"


class DecodedRecord(Protocol):
    """A record as returned by the codec. ``timestamp`` is in ms since the Unix epoch."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]


class Decoder(Protocol):
    """Parses the header immediately and the records during iteration. Checks bounds, but not the checksum."""

    def __iter__(self) -> Iterator[DecodedRecord]: ...


class Encoder(Protocol):
    """Builds one batch. The first record is accepted regardless of size; ``append`` returns None when full."""

    def append(
        self,
        offset: int,
        timestamp: int,
        key: Buffer | None,
        value: Buffer | None,
        headers: list[tuple[str, bytes | None]],
    ) -> object: ...

    def set_producer_state(self, producer_id: int, producer_epoch: int, base_sequence: int) -> None: ...

    def size(self) -> int: ...

    def build(self) -> bytearray: ...


class _Codec(Protocol):
    """The interface of the compiled module."""

    CorruptRecordException: type[Exception]

    def DefaultRecordBatch(self, buffer: Buffer) -> Decoder: ...  # noqa: N802

    def DefaultRecordBatchBuilder(  # noqa: N802
        self,
        magic: int,
        compression_type: int,
        is_transactional: int,
        producer_id: int,
        producer_epoch: int,
        base_sequence: int,
        batch_size: int,
    ) -> Encoder: ...


class _SharedErrors:
    """Import hook that gives a later ``import aiokafka`` the errors module that the codec already uses.

    A compiled module is initialised once per process. Without this hook the codec would go on raising the classes of
    the first import, which ``except aiokafka.errors.KafkaError`` does not catch.
    """

    def __init__(self, errors: types.ModuleType) -> None:
        self._errors = errors

    def find_spec(self, name: str, _path: object, _target: object = None, /) -> importlib.machinery.ModuleSpec | None:
        if name != _ERRORS:
            return None
        return importlib.machinery.ModuleSpec(name, cast("Loader", self), origin=self._errors.__file__)

    def create_module(self, _spec: object) -> types.ModuleType:
        return self._errors

    def exec_module(self, _module: types.ModuleType) -> None:
        """Do nothing: the module has been executed already."""


def _choose() -> _Codec:
    fallback = cast("_Codec", python_codec)
    try:
        compiled = _load()
        if _round_trip(compiled) == _round_trip(fallback):
            return compiled
        problem = "it gives unexpected results"
    except Exception as error:  # noqa: BLE001 - a changed module can fail in any way
        problem = f"{type(error).__name__}: {error}"
    text = f"Corgi uses a much slower record codec, because that of aiokafka is unusable ({problem}). "
    warnings.warn(text + "Install another version of aiokafka, or upgrade Corgi.", RuntimeWarning, stacklevel=1)
    return fallback


def _round_trip(codec: _Codec) -> object:
    """Use every part of the interface on a small sample, and return the results."""
    builder = codec.DefaultRecordBatchBuilder(MAGIC, 0, 0, -1, -1, -1, 100)
    refused = [
        builder.append(0, 2_000, b"key", None, [("name", b"value"), ("empty", None)]) is None,
        builder.append(1, 1_000, None, b"v", []) is None,
        builder.append(2, 3_000, None, bytes(100), []) is None,
    ]
    builder.set_producer_state(7, 8, 9)
    size, batch = builder.size(), builder.build()
    records = [(r.offset, r.timestamp, r.key, r.value, r.headers) for r in codec.DefaultRecordBatch(memoryview(batch))]
    return refused, size, type(batch), batch, records, issubclass(codec.CorruptRecordException, Exception)


def _load() -> _Codec:
    if "aiokafka" not in sys.modules:
        spec = importlib.util.find_spec("aiokafka")
        if spec is not None and spec.submodule_search_locations:
            return _load_between_stand_ins(spec.submodule_search_locations[0])
    return importlib.import_module(_NAME)


def _load_between_stand_ins(folder: str) -> _Codec:
    for package, path in (
        ("aiokafka", folder),
        ("aiokafka.record", f"{folder}/record"),
        ("aiokafka.record._crecords", f"{folder}/record/_crecords"),
    ):
        module = types.ModuleType(package)
        module.__path__ = [path]
        sys.modules[package] = module
    try:
        return importlib.import_module(_NAME)
    finally:
        if _ERRORS in sys.modules:
            sys.meta_path.insert(0, _SharedErrors(sys.modules[_ERRORS]))
        for name in [name for name in sys.modules if name.partition(".")[0] == "aiokafka"]:
            del sys.modules[name]


_codec = _choose()
decoder = _codec.DefaultRecordBatch
encoder = _codec.DefaultRecordBatchBuilder
CorruptRecordError = _codec.CorruptRecordException
