"""Problems of the cluster and its consumer groups, each with a remedy, for the Overview page."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from corgi import TopicDescription
from corgi.gateway.console.formats import count, duration, url
from corgi.gateway.console.functions import is_function
from corgi.gateway.console.lag import START_WORKER, GroupLag
from corgi.gateway.console.letter_index import DeadCounts

LAG_S_MIN = 30.0  # a smaller lag is not reported
LAGGING_GROUPS_MAX = 5
NAMES_MAX = 3
# Remedies by the codes of ``client.admin.health``. For other codes, the remedy follows a colon in the finding's text.
_REMEDIES = {
    "starting": "Wait a few seconds.",
    "node-unreachable": "Start the node. If its machine is lost, replace it with corgi node replace.",
    "node-incomplete": "Wait until the node has caught up before you stop another one.",
    "node-recovering": "Keep the other nodes running until this node has recovered.",
    "node-lagging": "Check the node's disk and network.",
    "link-down": "Check the network and the firewall between the two nodes.",
    "values-lost": "Restore these messages from a backup, or have consumers resume after them.",
    "offsets-lost": "Restore these messages from a backup, or have consumers resume after them.",
    "no-leader": "A leader is elected as soon as a majority of the replicas is running.",
    "replica-missing": "Start the missing node, or drain it so that its replicas are rebuilt elsewhere.",
    "replicas-unknown": "Reload the page. If this persists, check the leader of Paxos group 0.",
    "topics-frozen": "Move the clients to the promoted cluster, or undo the freeze: corgi mirror unfreeze",
    "spool-in-use": "Start the missing nodes. The messages are then stored in their topics.",
}


class Finding(NamedTuple):
    """A problem or a warning.

    Attributes:
        tone: The severity: "bad" for a problem, or "warn".
        text: The description.
        remedy: The action that the operator should take.
        link: The console page with the details.
    """

    tone: str
    text: str
    remedy: str
    link: str


def outage(report: Mapping[str, Any] | None) -> Finding | None:
    """Return a finding if any Paxos group has no majority of reachable replicas."""
    if report is None:
        return None
    unreachable = {node["node"] for node in report["nodes"] if not node["reachable"]}
    affected = [
        group for group in report["groups"] if 2 * len(set(group["replicas"]) - unreachable) <= len(group["replicas"])
    ]
    if not affected:
        return None
    needed = max(len(group["replicas"]) // 2 + 1 - len(set(group["replicas"]) - unreachable) for group in affected)
    nodes = ", ".join(str(node) for node in sorted(unreachable))
    text = f"No quorum: {len(affected)} of {count(len(report['groups']), 'Paxos group')} have no majority of replicas"
    remedy = f"Their topics and consumer groups cannot commit writes. Start at least {needed} of the nodes {nodes}."
    return Finding("bad", text, remedy, "/cluster")


def of_cluster(report: Mapping[str, Any]) -> list[Finding]:
    """Return the problems and warnings of a health report."""
    findings = []
    for entry in report["findings"]:
        text, remedy = entry["text"], _REMEDIES.get(entry["code"])
        if remedy is None:
            text, _, remedy = text.partition(": ")
        tone = "bad" if entry["severity"] == "problem" else "warn"
        findings.append(Finding(tone, _capitalized(text), _capitalized(remedy), "/cluster"))
    if report["paused"]:
        remedy = "Missing replicas are not replaced until you run corgi cluster resume."
        findings.append(Finding("warn", "Replica moves are paused", remedy, "/cluster"))
    return findings


def of_consumers(lags: Iterable[GroupLag], dead: DeadCounts, topics: Mapping[str, TopicDescription]) -> list[Finding]:
    """Return the consumer groups and functions that have a high lag that is not shrinking, or dead letters."""
    parts = [part for lag in lags for part in lag.topics.values() or [lag]]
    late = [part for part in parts if part.behind_s >= LAG_S_MIN and part.trend.tone in ("warn", "bad")]
    findings = [_of_lag(part) for part in sorted(late, key=lambda part: -part.behind_s)[:LAGGING_GROUPS_MAX]]
    if sources := [source for source, size in dead.sizes.items() if size]:
        names = sorted({one.topic if is_function(topics.get(one.topic), one.group) else one.group for one in sources})
        places = ", ".join(names[:NAMES_MAX]) + (f" and {len(names) - NAMES_MAX} more" if names[NAMES_MAX:] else "")
        text = f"{count(dead.total, 'dead letter')} in {places}"
        findings.append(Finding("warn", text, "Fix the cause of each error, then retry the messages.", "/dead-letters"))
    return findings


def of_unstarted(topic: str, jobs: int) -> Finding:
    """Return the finding for a function that no worker has ever run, and which therefore has no lag."""
    return Finding(
        "warn", f"The function {topic} has {count(jobs, 'job')} and no worker", START_WORKER, _app_link(topic)
    )


def _app_link(topic: str) -> str:
    return url("/queues/app", name=topic.partition(".")[0])


def _of_lag(lag: GroupLag) -> Finding:
    group, behind = lag.description.name, duration(lag.behind_s)
    if lag.counts is not None:
        return Finding("warn", f"The function {lag.topic} is {behind} behind", lag.trend.detail, _app_link(lag.topic))
    text = f"{group} is {behind} behind" + (f" in {lag.topic}" if lag.topic else "")
    return Finding("warn", text, lag.trend.detail, url("/group", name=group))


def _capitalized(text: str) -> str:
    """Capitalize a sentence, unless it starts with a command or a name."""
    word = text.partition(" ")[0]
    return text[:1].upper() + text[1:] if word.isalpha() and word != "corgi" else text
