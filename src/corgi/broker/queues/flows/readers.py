"""The requests that wait for the next entries of journals."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from corgi.base.jobs.flows import Entry
from corgi.broker.service.futures import Future


@dataclass(slots=True, eq=False)
class Reader:
    """One request.

    Attributes:
        is_idle: Whether the status of its flows is "waiting".
        changed: It is done once one of their heads has changed, or their leader has ended.
        entries: By token and position, the entries that were stored meanwhile, so that it need not search for them.
    """

    is_idle: bool
    changed: Future[None] = field(default_factory=Future)
    entries: dict[bytes, dict[int, Entry]] = field(default_factory=dict)


class Readers:
    """Those of one partition."""

    def __init__(self) -> None:
        self.by_token: dict[bytes, list[Reader]] = {}

    @contextmanager
    def awaiting(self, tokens: Collection[bytes], *, is_idle: bool) -> Iterator[Reader]:
        reader = Reader(is_idle)
        for token in tokens:
            self.by_token.setdefault(token, []).append(reader)
        try:
            yield reader
        finally:
            for token in tokens:
                self.by_token[token].remove(reader)
                if not self.by_token[token]:
                    del self.by_token[token]

    def is_idle(self, token: bytes) -> bool:
        return any(reader.is_idle for reader in self.by_token.get(token, ()))

    def wake(self, tokens: Iterable[bytes], appended: Mapping[bytes, Mapping[int, Entry]]) -> None:
        """Pass on all entries first, because a request continues as soon as it is woken."""
        readers = [(token, reader) for token in tokens for reader in self.by_token.get(token, ())]
        for token, reader in readers:
            reader.entries.setdefault(token, {}).update(appended.get(token, ()))
        for _, reader in readers:
            reader.changed.finish()
