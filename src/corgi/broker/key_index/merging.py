"""Merging runs, so that a lookup reads a number of runs that grows only with the logarithm of the partition's size."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from corgi.base.support.lazy_numpy import np
from corgi.broker.key_index.runs import BY_HASH, BY_OFFSET, SPAN_MAX, Footer, Postings, Run, RunWriter

FAN_IN = 8  # runs that are merged into one
RUN_POSTINGS_MAX = 1 << 24  # retention deletes only whole runs, and a damaged run is rebuilt whole
STEP_POSTINGS = 32_768  # processed in one step: about 2 ms


def choose_merge(runs: Sequence[Run]) -> Sequence[Run]:
    """Return the adjacent runs that are cheapest to merge, or none.

    The result must be much larger than its largest input, which bounds how often a posting is rewritten.
    """
    best: Sequence[Run] = ()
    least = RUN_POSTINGS_MAX + 1
    for start in range(len(runs) - FAN_IN + 1):
        window = runs[start : start + FAN_IN]
        counts = [run.footer.count for run in window]
        if (
            FAN_IN * max(counts) <= 2 * sum(counts) < 2 * least
            and all(left.end == right.first for left, right in pairwise(window))
            and window[-1].end - window[0].footer.base < SPAN_MAX
        ):
            best, least = window, sum(counts)
    return best


def hash_streams(runs: Sequence[Run], step: int) -> list[Iterator[Postings]]:
    """Return each run's postings in hash order, in parts that add up to about ``step`` postings."""
    total = sum(run.footer.count for run in runs) or 1
    return [run.stream(BY_HASH, step * run.footer.count // total) for run in runs]


def aligned(streams: Sequence[Iterator[Postings]]) -> Iterator[list[Postings]]:
    """Cut streams that are sorted by (hash, offset) into slices that can be merged independently.

    The streams cover ascending offset ranges. Each yielded list has one slice per stream, and all its postings sort
    before those of the next list. The postings of one key may span several lists.
    """
    nothing = Postings(np.empty(0, np.int64), np.empty(0, np.int64))
    buffers = [nothing] * len(streams)
    wanted = [1] * len(streams)  # refill a buffer that is shorter than this; 0 once its stream has ended
    while True:
        for i, stream in enumerate(streams):
            if len(buffers[i].hashes) < wanted[i]:
                part = next(stream, nothing)
                wanted[i] = len(part.hashes)
                buffers[i] = Postings(*[np.concatenate(pair) for pair in zip(buffers[i], part, strict=True)])
        ends = [(int(buffer.hashes[-1]), i) for i, buffer in enumerate(buffers) if wanted[i]]
        if not ends:
            yield buffers
            return
        last_hash, last_stream = min(ends)
        cuts = [
            int(buffer.hashes.searchsorted(last_hash, "right" if i <= last_stream else "left"))
            for i, buffer in enumerate(buffers)
        ]
        yield [buffer.part(0, cut) for buffer, cut in zip(buffers, cuts, strict=True)]
        buffers = [buffer.part(cut) for buffer, cut in zip(buffers, cuts, strict=True)]


def merge(runs: Sequence[Run]) -> Iterator[bytes]:
    """Yield the file of a run that replaces these adjacent runs, one step at a time. Raises ``UnreadableRun``."""
    first, last = runs[0].footer, runs[-1].footer
    log_bytes, complete = sum(run.footer.log_bytes for run in runs), all(run.footer.complete for run in runs)
    expiring = any(run.footer.expiring for run in runs)
    writer = RunWriter(
        Footer(first.owner, first.first, last.end, first.base, last.epoch, log_bytes, complete, expiring=expiring)
    )
    for slices in aligned(hash_streams(runs, STEP_POSTINGS)):
        hashes = np.concatenate([one.hashes for one in slices])
        order = np.argsort(hashes, kind="stable")
        yield writer.add(Postings(hashes[order], np.concatenate([one.offsets for one in slices])[order]))
    yield writer.next_order()
    for run in runs:
        for postings in run.stream(BY_OFFSET, STEP_POSTINGS):
            yield writer.add(postings)
    yield writer.finish()
