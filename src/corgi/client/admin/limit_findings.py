"""The findings about limits that fill up. The nodes describe each limit, so no client needs their table."""

from collections.abc import Iterable

from corgi.base.support.formatting import format_bytes
lazy from corgi.wire.messages import LimitUse, StatusReply


def limit_warnings(replies: Iterable[StatusReply]) -> list[tuple[str, str]]:
    """Report each limit once, with its fullest instance, as (code, text). The cluster stays healthy."""
    uses = sorted((use for reply in replies for use in reply.limits), key=lambda use: use.ratio)
    fullest = {use.name: use for use in uses}
    return [_finding(fullest[name]) for name in sorted(fullest)]


def _finding(use: LimitUse) -> tuple[str, str]:
    if use.is_bytes:
        amount = f"uses {format_bytes(use.used)} of at most {format_bytes(use.maximum)} for"
    else:
        amount = f"has {use.used:,} of at most {use.maximum:,}"
    usage = f"{use.subject} {amount} {use.what} (limit {use.name})"
    if use.used >= use.maximum:
        return "limit-reached", f"{usage}, so {use.effect}: {use.remedy}"
    return "limit-nearly-reached", f"{usage}. At the limit, {use.effect}: {use.remedy}"
