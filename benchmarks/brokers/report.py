"""Formats figures as Markdown tables. It does no I/O."""

import math
import re
import statistics
from collections.abc import Callable, Sequence
from typing import NamedTuple

BEGIN, END = "<!-- figures of benchmarks/peers.py -->", "<!-- end of the figures -->"
NOTHING = "–"


class Figure(NamedTuple):
    """One table row. ``higher`` means that a higher value is better, and ``of`` aggregates the rounds.

    A figure with a ``headline`` is in the README, whose summary calls it by that name. Against Kafka, Corgi's client
    is librdkafka too, unless ``sdk`` is set.
    """

    key: str
    title: str
    unit: str
    higher: bool = False
    headline: str = ""
    sdk: bool = False
    of: Callable[[Sequence[float]], float] = statistics.median


FIGURES = (
    Figure("published_100", "Publish rate, 100 B", "messages/s", higher=True),
    Figure("published_1024", "Publish rate, 1 KiB", "messages/s", higher=True, headline="publish rate"),
    Figure("read_100", "Backlog read rate, 100 B", "messages/s", higher=True),
    Figure("read_1024", "Backlog read rate, 1 KiB", "messages/s", higher=True, headline="read rate"),
    Figure("published_cpu_100", "Broker CPU per published message, 100 B", "µs"),
    Figure("published_cpu_1024", "Broker CPU per published message, 1 KiB", "µs"),
    Figure("read_cpu_100", "Broker CPU per message read, 100 B", "µs"),
    Figure("read_cpu_1024", "Broker CPU per message read, 1 KiB", "µs"),
    Figure("published_client_1024", "Client CPU while publishing, 1 KiB", "cores"),
    Figure("read_client_1024", "Client CPU while reading, 1 KiB", "cores"),
    Figure("replay_cached", "Replay of single messages, page cache", "messages/s", higher=True),
    Figure("replay_disk", "Replay of single messages, disk", "messages/s", higher=True),
    Figure("replay_cached_cpu", "Broker CPU per replayed message, page cache", "µs"),
    Figure("replay_disk_cpu", "Broker CPU per replayed message, disk", "µs"),
    Figure("jobs", "Job rate without keys", "jobs/s", higher=True, sdk=True, headline="job rate"),
    Figure("keyed_jobs", "Job rate, Corgi with 10,000 ordered keys", "jobs/s", higher=True, sdk=True),
    Figure("batch_jobs", "Job rate, Corgi with a batch handler", "jobs/s", higher=True, sdk=True),
    Figure("job_cpu", "Broker CPU per job", "µs", sdk=True),
    Figure("keyed_job_cpu", "Broker CPU per job, Corgi with 10,000 ordered keys", "µs", sdk=True),
    Figure("batch_job_cpu", "Broker CPU per job, Corgi with a batch handler", "µs", sdk=True),
    Figure("failing_jobs_share", "Backlog rate with 1 % of the jobs failing, against none", "ratio", higher=True),
    Figure("share_jobs", "Backlog rate of share consumers", "jobs/s", higher=True),
    Figure("single_jobs", "Backlog rate of share consumers, single messages", "jobs/s", higher=True),
    Figure("share_failing_jobs_share", "Share consumers with 1 % failing, against none", "ratio", higher=True),
    Figure("share_job_cpu", "Broker CPU per job of a share consumer", "µs"),
    Figure("share_client", "Client CPU of the share consumers", "cores"),
    Figure("single_job_cpu", "Broker CPU per job of a share consumer, single messages", "µs"),
    Figure("awaited_p50_ms", "One awaited publish at 200/s, p50", "ms"),
    Figure("awaited_p99_ms", "One awaited publish at 200/s, p99", "ms", headline="publish latency"),
    Figure("awaited_p999_ms", "One awaited publish at 200/s, p99.9", "ms"),
    Figure("awaited_cpu", "Broker CPU per awaited publish at 200/s", "µs"),
    Figure("p50_ms", "Latency of one publish, p50", "ms"),
    Figure("p99_ms", "Latency of one publish, p99", "ms"),
    Figure("delivery_p50_ms", "End-to-end latency of one message, p50", "ms"),
    Figure("steady_p50_ms", "End-to-end latency at 2,000 keyed messages/s, p50", "ms"),
    Figure("steady_p99_ms", "End-to-end latency at 2,000 keyed messages/s, p99", "ms", headline="end-to-end latency"),
    Figure("steady_cpu", "Broker CPU per message at 2,000 keyed messages/s", "µs"),
    Figure("quiet_idle", "Broker CPU with 100 quiet topics, idle", "% of a core"),
    Figure("quiet_busy", "Broker CPU with 100 quiet topics, 100 messages/s", "% of a core"),
    Figure("gap_ms", "Write pause when the leader is killed", "ms", headline="write pause"),
    Figure("gap_ms", "Write pause when the leader is killed, Corgi through the SDK", "ms", sdk=True),
    Figure("gap_ms", "Longest write pause", "ms", of=max),
    Figure("lost", "Most acknowledged messages lost in a round", "messages", of=max),
)


def round_ratios(ours: Sequence[float | None], theirs: Sequence[float | None]) -> list[float]:
    """Return the ratio of each round in which both sides have a figure."""
    return [one / other for one, other in zip(ours, theirs, strict=False) if one is not None and other]


def ratio(ours: Sequence[float | None], theirs: Sequence[float | None]) -> str:
    """Format the median and the range of the ratios, each taken within one round."""
    ratios = round_ratios(ours, theirs)
    if not ratios:
        return NOTHING
    median, low, high = (two_digits(of(ratios)) for of in (statistics.median, min, max))
    return f"{median} ({low}–{high})" if len(ratios) > 1 else median


def two_digits(value: float) -> str:
    """Format a ratio with two decimals, or with two significant digits if it is below 0.1 or at least 10."""
    if value >= 10:
        return f"{value:.0f}"
    return f"{value:.{1 - math.floor(math.log10(value)) if 0 < value < 0.1 else 2}f}"


def shown(value: float) -> str:
    """Format a value with three significant digits."""
    if value >= 100:
        digits = len(str(int(value)))
        return f"{round(value, 3 - digits):,.0f}"
    return f"{value:.3g}"


def aligned(rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table with aligned columns: text to the left, numbers to the right."""
    columns = [_column(cells) for cells in zip(*rows, strict=True)]
    return "\n".join(f"| {' | '.join(line)} |" for line in zip(*columns, strict=True))


def _column(cells: Sequence[str]) -> list[str]:
    width = max(3, *map(len, cells))
    if all(re.match(r"[–*\d]", cell) for cell in cells[1:]):
        head, *rest = [cell.rjust(width) for cell in cells]
        return [head, "-" * (width - 1) + ":", *rest]
    head, *rest = [cell.ljust(width) for cell in cells]
    return [head, "-" * width, *rest]


def with_block(text: str, paragraphs: Sequence[str], begin: str = BEGIN) -> str:
    """Return ``text`` with the section between the two markers replaced, or appended if there is none."""
    part = "\n\n".join([begin, *filter(None, paragraphs), END])
    before, found, rest = text.partition(begin)
    if not found:
        return f"{text.rstrip()}\n\n{part}\n".lstrip()
    return before + part + rest.partition(END)[2]
