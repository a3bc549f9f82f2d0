"""Matching the arguments of a call with the stored ones, which may have had another order, or fewer fields.

The first CALL has a digest of its sorted arguments, and in its supplement the names of their fields.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from corgi.base.jobs import flows
from corgi.base.jobs.flows import Entry
from corgi.base.jobs.job_results import supplement_in
from corgi.base.support.decoding import decode_or_none
from corgi.client.messages import Message

FIELD_BYTES_MAX = 8192  # more are the keys of dictionaries
_JSON = msgspec.json.Decoder()
_FIELDS = msgspec.msgpack.Decoder(frozenset[str])


def sorted_arguments(jobs: Sequence[Message[bytes]], fields: frozenset[str] | None = None) -> tuple[list[int], str]:
    """Return the positions of the jobs by key and value, and a digest that does not depend on their order."""
    arguments = [(job.key or b"", _with_fields(job.value or b"", fields)) for job in jobs]
    positions = sorted(range(len(arguments)), key=lambda at: (arguments[at], supplement_in(jobs[at].headers)))
    return positions, flows.derived_token(*[arguments[position] for position in positions]).decode()


def encode_fields(jobs: Sequence[Message[bytes]]) -> bytes:
    names = {name for job in jobs for name in _names_in(_document(job.value or b""))}
    encoded = msgspec.msgpack.encode(sorted(names))
    return encoded if names and len(encoded) <= FIELD_BYTES_MAX else b""


def stored_positions(jobs: Sequence[Message[bytes]], first: Entry) -> list[int] | None:
    """Return each job's position in the first CALL, or None if that had other arguments."""
    positions, digest = sorted_arguments(jobs)
    if digest != first.state and first.supplement:  # a deploy may have added a field
        positions, digest = sorted_arguments(jobs, decode_or_none(_FIELDS.decode, first.supplement))
    if digest != first.state:
        return None
    return [stored for _, (stored, _) in sorted(zip(positions, flows.places_of(first), strict=True))]


def _document(value: bytes) -> Any:
    return decode_or_none(_JSON.decode, value) if value[:1] in (b"{", b"[") else None


def _names_in(document: Any) -> Iterator[str]:
    if isinstance(document, dict):
        yield from document
    for member in document.values() if isinstance(document, dict) else document if isinstance(document, list) else ():
        yield from _names_in(member)


def _with_fields(value: bytes, fields: frozenset[str] | None) -> bytes:
    document = None if fields is None else _document(value)
    return value if document is None else msgspec.json.encode(_reduced(document, fields or frozenset()))


def _reduced(document: Any, fields: frozenset[str]) -> Any:
    if isinstance(document, dict):
        return {name: _reduced(member, fields) for name, member in document.items() if name in fields}
    return [_reduced(member, fields) for member in document] if isinstance(document, list) else document
