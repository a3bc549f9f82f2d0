"""The findings of a health report about the nodes' clocks, as (code, text)."""

from collections.abc import Sequence

from corgi.base.limits import CLOCK_SKEW_MS_MAX
from corgi.base.support.formatting import format_duration
lazy from corgi.wire.messages import StatusReply

UNKNOWN_S_MAX = 5.0  # a node that has just started needs a round of heartbeats


def clock_problems(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report the nodes without a date, and the clocks that differ from theirs."""
    problems = []
    for reply in replies:
        if reply.counters.get("date_unknown_s", 0.0) > UNKNOWN_S_MAX:
            others = [
                f", and the clock of node {peer} is {_difference(offset_ms / 1000)} its own"
                for peer, _, _, offset_ms in reply.peers
                if abs(offset_ms) > CLOCK_SKEW_MS_MAX
            ]
            text = f"node {reply.node} has no date for delays, schedules and tokens{''.join(others)}"
            problems.append(("date-unknown", f"{text}: start the missing nodes, or correct the clocks"))
    return problems


def clock_warnings(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report the clocks that the cluster ignores, and a step of the date that is not confirmed yet."""
    warnings = []
    for reply in replies:
        error_s = reply.counters.get("clock_error_s", 0.0)
        if abs(error_s) * 1000 > CLOCK_SKEW_MS_MAX:
            text = f"the clock of node {reply.node} is {_difference(error_s)} the cluster's date"
            warnings.append(("clock-wrong", f"{text}: synchronize it with a time service"))
    step_s = max([reply.counters.get("date_unconfirmed_s", 0.0) for reply in replies], default=0.0)
    if step_s > 0:
        text = f"the date has stepped forward by {format_duration(step_s)}"
        warnings.append(("date-unconfirmed", f"{text}: timers and retention follow once that has lasted clock_hold_ms"))
    return warnings


def _difference(ahead_s: float) -> str:
    return f"{format_duration(abs(ahead_s))} {'ahead of' if ahead_s > 0 else 'behind'}"
