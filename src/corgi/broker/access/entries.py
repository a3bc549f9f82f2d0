"""Entries of the audit log, and the formatting that their rules share. No entry contains a credential or a token.

An action is lower-case words with hyphens, the same for every protocol. Subjects and details use the names that users
know, never topic ids or the fields of a request.
"""

from collections.abc import Callable, Iterable

from corgi.base.ids import TopicId

DETAIL_CHARACTERS_MAX = 2_000

Entry = tuple[str, str, str]  # action, subject, detail
NameOf = Callable[[TopicId], str]


def detail(**fields: object) -> str:
    """Format fields as ``name=value``, without those that are None."""
    pairs = []
    for name, value in fields.items():
        if isinstance(value, bool):
            pairs.append(f"{name}={str(value).lower()}")
        elif value is not None:
            pairs.append(f"{name}={value}")
    return ", ".join(pairs)


def positions(entries: Iterable[tuple[TopicId, int, int]], name_of: NameOf) -> str:
    """Format entries of topic, partition and offset. A negative offset is the partition's end."""
    return ", ".join(
        [f"{name_of(topic)}/{partition}={'end' if offset < 0 else offset}" for topic, partition, offset in entries]
    )
