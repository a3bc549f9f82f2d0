"""The findings about unexpected exceptions on nodes, and what was set aside after them. Findings are (code, text)."""

from collections.abc import Iterable

from corgi.base.support.formatting import plural
lazy from corgi.wire.messages import SetAside, StatusReply

NAMED_MAX = 5  # in one finding

# By scope: the code, and what the node does about it.
_FINDINGS = {
    "group": ("group-stopped", "has stopped a Paxos group, and waits for another node's snapshot or a fixed release"),
    "service": ("service-failing", "restarts a service with a backoff"),
    "topic": ("topic-work-failing", "restarts work on a topic with a backoff"),
    "request": ("request-failing", "has closed the connections of failed requests"),
}
_REMEDY = "report the traceback in its log"


def internal_error_problems(replies: Iterable[StatusReply]) -> list[tuple[str, str]]:
    """Report what is stopped, or has failed within about a minute."""
    return [
        (code, f"after an internal error, node {reply.node} {action}: {_named(entries)}; {_REMEDY}")
        for reply in replies
        for scope, (code, action) in _FINDINGS.items()
        if (entries := [entry for entry in reply.set_aside if entry.scope == scope])
    ]


def internal_error_warnings(replies: Iterable[StatusReply]) -> list[tuple[str, str]]:
    """Report the nodes that have recovered from all their internal errors."""
    return [
        ("internal-errors", f"node {reply.node} has recovered from {plural(count, 'internal error')}: {_REMEDY}")
        for reply in replies
        if (count := round(reply.counters.get("internal_errors", 0))) and not reply.set_aside
    ]


def _named(entries: list[SetAside]) -> str:
    names = [f"{entry.subject} ({entry.cause}, {plural(entry.count, 'time')})" for entry in entries[:NAMED_MAX]]
    if len(entries) > NAMED_MAX:
        names.append("and others")
    return ", ".join(names)
