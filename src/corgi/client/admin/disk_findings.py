"""The problems and warnings about disk space in a health report, as pairs of code and text."""

from collections.abc import Sequence
from math import inf

from corgi.base.limits import DISK_WARNING_S, MIB
from corgi.base.support.formatting import format_bytes, format_duration
lazy from corgi.wire.messages import StatusReply

FREE_SPACE = "trim or delete topics, shorten retention, or add disk space"
TOPICS_MAX = 3  # named in a finding
TREND_S = 3600.0  # the period of a node's forecast
FINISHED_BYTES_MIN = 16 * MIB  # deleting less frees no noticeable space, unless a disk is full
SMALL_SHARE = 0.1  # of the space lost in that period: topics that hold less are not the cause


def full_disk_text(reply: StatusReply) -> str:
    """Describe a node's full disk, with the remedies and its largest topics."""
    text = f"the disk of node {reply.node} is full: let workers drain queues with cleanup=settled, {FREE_SPACE}"
    return text + _largest_topics(reply)


def reserve_problems(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report what full disks refuse besides new messages."""
    if any(reply.counters.get("disk_only_deletes") for reply in replies):
        text = "consumers cannot work, because the full disks accept only deletions"
        return [("disk-reserve-spent", f"{text}: purge queues with cleanup=settled, {FREE_SPACE}")]
    if any(reply.counters.get("disk_results_wait") for reply in replies):
        text = "delayed messages, results and dead letters wait, because they have used their part of the full disks"
        return [("disk-reserve-low", f"{text}: purge queues with cleanup=settled, {FREE_SPACE}")]
    return []


def disk_warnings(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report the disks that will soon be full, and the queues that fill them with finished jobs."""
    warnings = []
    for reply in replies:
        left_s = reply.counters.get("disk_full_in_s", inf)
        if left_s < DISK_WARNING_S and not reply.counters.get("disk_full"):
            text = f"the disk of node {reply.node} will be full in about {format_duration(left_s)} at the present rate"
            warnings.append(("disk-filling", f"{text}: {_filling_remedy(reply, left_s)}"))
    usages = sorted((usage for reply in replies for usage in reply.disk_usage), key=lambda usage: usage.finished_bytes)
    least = 0 if any(reply.counters.get("disk_full") for reply in replies) else FINISHED_BYTES_MIN
    queues = {usage.topic: usage for usage in usages if usage.finished_bytes > max(usage.bytes / 2, least)}
    for name, usage in sorted(queues.items()):
        text = f"the queue {name} keeps {format_bytes(usage.finished_bytes)} of finished jobs"
        alter = f"corgi topic alter {name} --config"
        if usage.lag_ms:
            text += f" for {format_duration(usage.lag_ms / 1000)}"
            remedy = f"run: {alter} min_compaction_lag_ms=0"
        else:
            remedy = f"name all its consumer groups in: {alter} cleanup=settled --config cleanup_groups=GROUPS"
        warnings.append(("finished-jobs-kept", f"{text}: to delete them, {remedy}"))
    return warnings


def _filling_remedy(reply: StatusReply, left_s: float) -> str:
    """Advise trimming topics, unless they are too small to explain the space that the disk has lost."""
    lost_bytes = reply.counters.get("disk_available_bytes", 0) / max(left_s, 1) * min(reply.uptime_s, TREND_S)
    live_bytes = reply.counters.get("log_live_bytes", inf)
    if reply.counters.get("disk_available_bytes") == 0:  # no rate can be derived, so compare with what trimming frees
        lost_bytes = FINISHED_BYTES_MIN / SMALL_SHARE
    if live_bytes < SMALL_SHARE * lost_bytes:
        size = format_bytes(round(live_bytes))
        return f"its topics hold only {size}, so look for other files that grow there, or add disk space"
    return f"{FREE_SPACE}{_growing_topics(reply)}{_largest_topics(reply)}"


def _growing_topics(reply: StatusReply) -> str:
    """Return a sentence to append to a finding, with the topics that have recently stored the most on a node."""
    usages = sorted(reply.disk_usage, key=lambda usage: -usage.recent_bytes)[:TOPICS_MAX]
    names = [f"{usage.topic} ({format_bytes(usage.recent_bytes)})" for usage in usages if usage.recent_bytes]
    return f". In the last hour, these topics stored the most: {', '.join(names)}" if names else ""


def _largest_topics(reply: StatusReply) -> str:
    """Return a sentence to append to a finding, with the topics that have the most bytes on a node's disk."""
    usages = sorted(reply.disk_usage, key=lambda usage: -usage.bytes)[:TOPICS_MAX]
    names = [f"{usage.topic} ({format_bytes(usage.bytes)})" for usage in usages if usage.bytes]
    return f". Its largest topics are {', '.join(names)}; see corgi topic list --sort size" if names else ""
