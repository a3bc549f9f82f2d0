"""Matching records against all filters of a partition at once.

Few combinations of header values occur, so each is matched once. A record then costs one lookup, plus one step for each
consumer group that wants it, however many filters there are.
"""

from collections.abc import Iterable, Mapping

from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.jobs.job_headers import retried_for
from corgi.base.topics.filters import Filter, Header

REMEMBERED_BYTES_MAX = 64 * 1024  # of one partition
_HEADER_BYTES = 128  # what a remembered header costs besides its value


class Marks:
    """Bitmaps in which bit 0 stands for the offset ``first``: the records seen, and those each group wants."""

    __slots__ = ("first", "seen", "wanted")

    def __init__(self, first: int, groups: Iterable[str]) -> None:
        self.first = first
        self.seen = 0
        self.wanted = dict.fromkeys(groups, 0)

    def unwanted(self, group: str) -> int:
        return self.seen & ~self.wanted[group]


class Matcher:
    """The filters of a partition, at one version of its settings."""

    def __init__(self, filters: Mapping[str, Filter]) -> None:
        self.filters = filters
        self._names = {condition.header for one in filters.values() for condition in one.conditions}
        self._groups: dict[tuple[Header, ...], list[str]] = {}
        self._remembered_bytes = 0

    def mark(self, marks: Marks, records: Iterable[DecodedRecord], shift: int, topic: str | None) -> None:
        """Add records to ``marks``. Adding ``shift`` to a record's offset gives its offset in the partition."""
        names, remembered, wanted = self._names, self._groups, marks.wanted
        shift -= marks.first
        for record in records:
            headers = tuple([header for header in record.headers if header[0] in names])
            groups = remembered.get(headers)
            if groups is None:
                groups = self._match(headers)
            bit = 1 << record.offset + shift
            marks.seen |= bit
            for group in groups:
                wanted[group] |= bit
            if (only_group := retried_for(topic, record, at_any_time=True)) and only_group in wanted:
                wanted[only_group] |= bit

    def _match(self, headers: tuple[Header, ...]) -> list[str]:
        groups = [group for group, one in self.filters.items() if one.matches(headers)]
        self._groups[headers] = groups
        self._remembered_bytes += sum([_HEADER_BYTES + len(value or b"") for _, value in headers])
        if self._remembered_bytes > REMEMBERED_BYTES_MAX:
            self._groups.clear()
            self._remembered_bytes = 0
        return groups
