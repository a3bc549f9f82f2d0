"""Keeping a denied topic from stopping the others.

A Corgi cluster denies a request as a whole, and stores nothing of it. Such a request is sent again in halves, until the
denied topics are alone.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence

from corgi.base.errors import CorgiError
from corgi.mirror.source import Place, Position

Errors = Sequence[CorgiError | None]


async def read_apart_if_denied[T](
    positions: Sequence[Position], read: Callable[[Sequence[Position]], Awaitable[Mapping[Place, T]]]
) -> tuple[dict[Place, T], dict[Place, str]]:
    """Return what was read, and the error message for each denied partition. Raises any other CorgiError."""
    try:
        return dict(await read(positions)), {}
    except CorgiError as error:
        if error.code != "permission-denied":
            raise
        message = error.message
    halves = _halves([one.topic.name for one in positions])
    found: dict[Place, T] = {}
    denied = {} if halves else {one.place: message for one in positions}
    for half in halves:
        more_found, more_denied = await read_apart_if_denied([positions[i] for i in half], read)
        found |= more_found
        denied |= more_denied
    return found, denied


async def write_apart_if_denied[T](
    entries: Sequence[T], topics: Sequence[int], send: Callable[[Sequence[T]], Awaitable[Errors]]
) -> list[CorgiError | None]:
    """Send the entries, and return the error of each. ``topics`` has the topic of each."""
    errors = list(await send(entries))
    if not all(error is not None and error.code == "permission-denied" for error in errors):
        return errors
    for half in _halves(topics):
        found = await write_apart_if_denied([entries[i] for i in half], [topics[i] for i in half], send)
        for i, error in zip(half, found, strict=True):
            errors[i] = error
    return errors


def _halves(topics: Sequence[int | str]) -> list[list[int]]:
    """Divide the indexes in two, keeping those of each topic together and in order. One topic has no halves."""
    distinct = list(dict.fromkeys(topics))
    first = set(distinct[: len(distinct) // 2])
    if not first:
        return []
    return [
        [i for i, topic in enumerate(topics) if topic in first],
        [i for i, topic in enumerate(topics) if topic not in first],
    ]
