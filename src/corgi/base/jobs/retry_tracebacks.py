"""The tracebacks of failed attempts, as requests and records hold them: each text once, with its messages' offsets.

An outage fails many jobs with the same traceback.
"""

from collections.abc import Iterable

from corgi.base.jobs.dead_letters import bounded_traceback

RetryTracebacks = tuple[tuple[str, tuple[int, ...]], ...]


def group_tracebacks(entries: Iterable[tuple[int, str]]) -> RetryTracebacks:
    """Group (offset, traceback) by text. Empty texts are left out, and long ones are cut."""
    offsets: dict[str, list[int]] = {}
    for offset, text in entries:
        if text:
            offsets.setdefault(text, []).append(offset)
    return tuple([(bounded_traceback(text), tuple(sharing)) for text, sharing in offsets.items()])


def tracebacks_by_offset(tracebacks: RetryTracebacks) -> dict[int, str]:
    return {offset: text for text, offsets in tracebacks for offset in offsets}
