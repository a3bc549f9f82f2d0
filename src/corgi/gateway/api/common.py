"""Parameters and helpers that the handlers share."""

import base64
from bisect import bisect_right
from collections.abc import Callable, Iterable
from typing import Annotated

import msgspec
from litestar.di import NamedDependency
from litestar.params import PathParameter, QueryParameter, SkipValidation

from corgi import Corgi
from corgi._internal import seconds_in
from corgi.base.errors import CorgiError
from corgi.gateway.context import Gateway
from corgi.gateway.limits import PAGE_ITEMS_MAX
from corgi.integration import NAME_MAX

DURATION_PATTERN = r"^(?:[0-9]{1,9}(?:\.[0-9]{1,9})?|(?:[0-9]{1,9}(?:\.[0-9]{1,9})?(?:ms|s|m|h|d)){1,5})$"

Client = NamedDependency[SkipValidation[Corgi]]
Shared = NamedDependency[SkipValidation[Gateway]]
Duration = Annotated[str, msgspec.Meta(pattern=DURATION_PATTERN)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_MAX)]
Offset = Annotated[int, msgspec.Meta(ge=0, le=2**53)]
PartitionNumber = Annotated[int, msgspec.Meta(ge=0, lt=2**31)]

TopicPath = Annotated[str, PathParameter(description="The topic.", max_length=NAME_MAX)]
GroupPath = Annotated[str, PathParameter(description="The consumer group.", max_length=NAME_MAX)]
Group = Annotated[str, QueryParameter(description="The consumer group.", min_length=1, max_length=NAME_MAX)]
Key = Annotated[str | None, QueryParameter(description="The key, as text.")]
KeyBase64 = Annotated[str | None, QueryParameter(description="The key in Base64, if it is not text.")]
Limit = Annotated[int, QueryParameter(description="The maximum number of items.", ge=1, le=PAGE_ITEMS_MAX)]
After = Annotated[str | None, QueryParameter(description="The `next` of the previous page.")]


class Page[T](msgspec.Struct):
    """Part of a list.

    Attributes:
        items: The items.
        next: The `after` parameter for the next page, or null on the last page.
    """

    items: list[T]
    next: str | None


def page_of[T](items: Iterable[T], name: Callable[[T], str], after: str | None, limit: int) -> Page[T]:
    """Return a page in the order of the names. Items that are added or removed meanwhile do not shift the others."""
    ordered = sorted(items, key=name)
    first = 0 if after is None else bisect_right(ordered, after, key=name)
    chosen = ordered[first : first + limit]
    return Page(chosen, name(chosen[-1]) if first + limit < len(ordered) else None)


def seconds_of(text: str, name: str, maximum: float = 10 * 365 * 86_400) -> float:
    """Parse a duration such as "1m30s", or a number of seconds. Zero is valid. Raises "invalid-argument"."""
    value = seconds_in(f"{text}s" if text[-1:].isdigit() and text.replace(".", "").isdigit() else text, name)
    if value > maximum:
        raise CorgiError("invalid-argument", f"{name} must be at most {maximum:.0f} seconds, not {text!r}")
    return value


def bytes_of(text: str | None, encoded: str | None, name: str) -> bytes | None:
    """Return a field that is given either as text or in Base64. Raises "invalid-argument"."""
    if encoded is None:
        return None if text is None else text.encode()
    if text is not None:
        raise CorgiError("invalid-argument", f"give either {name} or {name}_base64, not both")
    try:
        return base64.b64decode(encoded, validate=True)
    except ValueError:
        raise CorgiError("invalid-argument", f"{name}_base64 is not valid Base64") from None


def required_key(text: str | None, encoded: str | None) -> bytes:
    key = bytes_of(text, encoded, "key")
    if key is None:
        raise CorgiError("invalid-argument", "the parameter key or key_base64 is required")
    return key
