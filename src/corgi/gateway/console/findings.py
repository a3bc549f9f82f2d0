"""The Overview's findings: what is wrong with the cluster or its consumers, and what to do about it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from corgi.gateway.console.formats import count, duration, url
from corgi.gateway.console.lag import GroupLag
from corgi.gateway.console.letter_index import Source

LATE_S = 30.0  # a smaller lag is not a finding
PER_KIND_MAX = 5
# By the code of a finding of ``client.health``. The texts of the others name their remedy, usually after a colon.
_REMEDIES = {
    "starting": "Wait a few seconds.",
    "node-unreachable": "Start the node. If its machine is lost, replace it with corgi node replace.",
    "node-incomplete": "Wait until it has finished before you stop another node.",
    "node-recovering": "Keep the other nodes running until it has recovered.",
    "node-lagging": "Check the node's disk and network.",
    "link-down": "Check the network and the firewall between the two nodes.",
    "values-lost": "Restore these messages from a backup, or have consumers resume after them.",
    "offsets-lost": "Restore these messages from a backup, or have consumers resume after them.",
    "no-leader": "A leader is elected as soon as a majority of the replicas is running.",
    "replica-missing": "Start the missing node, or drain it so that its replicas are rebuilt elsewhere.",
    "spool-in-use": "Start the missing nodes. The messages are then stored in their topics.",
}


class Finding(NamedTuple):
    """``tone`` is "bad" or "warn"."""

    tone: str
    text: str
    remedy: str
    link: str


def outage(report: Mapping[str, Any] | None) -> Finding | None:
    """Explain a lost quorum, if any Paxos group has no majority of reachable replicas."""
    if report is None:
        return None
    away = {node["node"] for node in report["nodes"] if not node["reachable"]}
    lost = [one for one in report["groups"] if 2 * len(set(one["replicas"]) - away) <= len(one["replicas"])]
    if not lost:
        return None
    needed = max(len(one["replicas"]) // 2 + 1 - len(set(one["replicas"]) - away) for one in lost)
    nodes = ", ".join(str(node) for node in sorted(away))
    text = f"No quorum: {len(lost)} of {count(len(report['groups']), 'Paxos group')} have no majority of replicas"
    remedy = f"Their topics and consumer groups cannot commit writes. Start at least {needed} of the nodes {nodes}."
    return Finding("bad", text, remedy, "/cluster")


def of_cluster(report: Mapping[str, Any]) -> list[Finding]:
    """Return the problems and warnings of a health report."""
    found = []
    for one in report["findings"]:
        text, remedy = one["text"], _REMEDIES.get(one["code"])
        if remedy is None:
            text, _, remedy = text.partition(": ")
        tone = "bad" if one["severity"] == "problem" else "warn"
        found.append(Finding(tone, _capitalized(text), _capitalized(remedy), "/cluster"))
    if report["paused"]:
        remedy = "Missing replicas are not replaced until you run corgi cluster resume."
        found.append(Finding("warn", "Replica moves are paused", remedy, "/cluster"))
    return found


def of_consumers(lags: Iterable[GroupLag], dead: Mapping[Source, int]) -> list[Finding]:
    """Return the consumer groups that are far behind and not recovering, and those with dead letters."""
    found: list[Finding] = []
    for lag in sorted(lags, key=lambda lag: -lag.behind_s):
        if lag.behind_s >= LATE_S and len(found) < PER_KIND_MAX and (trend := lag.trend).tone in ("warn", "bad"):
            text = f"{lag.description.name} is {duration(lag.behind_s)} behind"
            found.append(Finding("warn", text, trend.detail, url("/group", name=lag.description.name)))
    if sources := [source for source, size in dead.items() if size]:
        names = sorted({source.group for source in sources})
        where = ", ".join(names) if len(names) <= 3 else count(len(names), "consumer group")
        text = f"{count(sum(dead.values()), 'dead letter')} in {where}"
        found.append(Finding("warn", text, "Fix the cause of each error, then retry them.", "/dead-letters"))
    return found


def _capitalized(text: str) -> str:
    return text[:1].upper() + text[1:]
