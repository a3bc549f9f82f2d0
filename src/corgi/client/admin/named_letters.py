"""Selections that name their dead letters, so that an operation need not read the others.

A letter's own ID has its offset. That of a job's letter is in the job's trace. If the trace may lack a letter, or the
caller may not read it, the operation reads the whole backlog, and has the same result.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.support.offset_ranges import contains
from corgi.client.trace.model import TracePlace
from corgi.client.transport.letter_cursors import LetterCursors
from corgi.client.transport.shell import Shell
lazy from corgi.client.trace.traces import Traces

TRACED_JOBS_MAX = 20  # a trace costs about as much as reading a few hundred letters

Place = tuple[int, int]  # the partition and the offset of a letter
Spans = dict[int, range]  # the offsets from the first to the last letter, by partition


class NamedSelection:
    """A selection of ``DeadLetter`` objects that accepts no others than those at ``places`` and those of ``jobs``.

    A job is given by the ID of a submitted job, or by the location of its message.
    """

    def __init__(
        self,
        select: Callable[[Any], bool],
        places: Collection[Place] = (),
        jobs: Sequence[str | TracePlace] = (),
    ) -> None:
        self.places = places
        self.jobs = jobs
        self._select = select

    def __call__(self, letter: object) -> bool:
        return self._select(letter)

    async def spans(self, shell: Shell, dead_topic: str, cursors: Sequence[LetterCursors]) -> Spans | None:
        """Return where the letters are, or None if that is not known."""
        if len(self.jobs) > TRACED_JOBS_MAX:
            return None
        unresolved = {one.first.partition: one.unresolved for one in cursors}
        places = list(self.places)
        for job in self.jobs:
            traced = await _letters_of(shell, job, dead_topic)
            if not (found := [place for place in traced if contains(unresolved.get(place[0], ()), place[1])]):
                return None
            places += found
        offsets: dict[int, list[int]] = {}
        for partition, offset in places:
            offsets.setdefault(partition, []).append(offset)
        return {partition: range(min(some), max(some) + 1) for partition, some in offsets.items()}


async def _letters_of(shell: Shell, job: str | TracePlace, dead_topic: str) -> list[Place]:
    """Return the letters in a job's traces, or none if it may have others that are unresolved."""
    try:
        if isinstance(job, str):
            traces = await Traces(shell).find(job)
        else:
            traces = await Traces(shell).find(job.topic, at=(job.partition, job.offset), include_deleted=True)
    except CorgiError as error:
        if error.retryable:
            raise
        return []
    events = [event for trace in traces for event in trace.events]
    # Only the first and the newest of a job's copies are traced. Those between them can fail again after a reset.
    may_lack_copy = len(traces) > 1 and any(event.kind == "reopened" for event in events)
    if may_lack_copy or any(trace.history_start_ms for trace in traces):
        return []
    places = [place for event in events if event.kind == "dead" for place in event.places]
    return [(place.partition, place.offset) for place in places if place.topic == dead_topic]
