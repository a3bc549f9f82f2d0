"""CHUNKED commands for the entries that a test chooses."""

from types import SimpleNamespace

from corgi.broker.topics.chunk_pass import Copy, copy_runs
from corgi.broker.topics.chunk_plan import Run
from corgi.broker.trace.provenance import provenances
from corgi.core.state.partitions.chunking import encode_chunked


def chunk_command(log, i, stop, value_of):
    """Return the body of the command that merges the entries ``i:stop``. ``value_of`` returns a slot's value."""
    copy = Copy(log, Run(log.entry(i).base_offset, log.entry(stop - 1).end_offset, stop - i, 0, closed=True))
    group = SimpleNamespace(slots=SimpleNamespace(length=lambda slot: len(value_of(slot))))
    steps, answer = copy_runs(group, [copy], provenances), None
    try:
        while True:
            slots = steps.send(answer)
            answer = slots and [value_of(slot) for slot in slots]
    except StopIteration:
        return encode_chunked(log.topic, log.partition, copy.version, copy.chunk)
