"""The worker sessions of a settled set, as an immutable mapping that is cheap to change.

Snapshots share settled sets, so every change makes a new mapping. Copying 10,000 sessions for each worker that joins
would stall a node when a fleet connects. A large table therefore shares its entries with its predecessor, and keeps
the latest changes beside them.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import override

CHANGES_MAX = 128  # beside the shared entries; a table with fewer entries than this is simply copied


class _Amended(Mapping[str, int]):
    """``base`` with ``changes`` applied. None stands for a removed entry."""

    __slots__ = ("_count", "base", "changes")

    def __init__(self, base: Mapping[str, int], changes: dict[str, int | None], count: int) -> None:
        self.base = base
        self.changes = changes
        self._count = count

    @override
    def __getitem__(self, session: str) -> int:
        timeout_ms = self.changes[session] if session in self.changes else self.base[session]
        if timeout_ms is None:
            raise KeyError(session)
        return timeout_ms

    @override
    def __iter__(self) -> Iterator[str]:
        return iter(self.merged())

    @override
    def __len__(self) -> int:
        return self._count

    def merged(self) -> dict[str, int]:
        entries = dict(self.base)
        for session, timeout_ms in self.changes.items():
            if timeout_ms is None:
                entries.pop(session, None)
            else:
                entries[session] = timeout_ms
        return entries


def updated_sessions(
    sessions: Mapping[str, int], left: Iterable[str], joined: Iterable[tuple[str, int]]
) -> Mapping[str, int]:
    """Return the timeout of each session after some have left, and then some have joined."""
    new: dict[str, int | None] = {**dict.fromkeys(left), **dict(joined)}
    count = len(sessions) + sum([(timeout_ms is not None) - (name in sessions) for name, timeout_ms in new.items()])
    base, changes = (sessions.base, sessions.changes | new) if isinstance(sessions, _Amended) else (sessions, new)
    table = _Amended(base, changes, count)
    return table if len(changes) < CHANGES_MAX <= count else table.merged()
