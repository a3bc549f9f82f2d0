"""The findings about nodes and links that make too little progress. Findings are (code, text)."""

from collections.abc import Collection, Iterable, Sequence

from corgi.base.cluster.impairments import BLOCKING, Cause, Impairment, cut_peers
from corgi.base.support.formatting import format_bytes, format_duration, plural
lazy from corgi.wire.messages import StatusReply

LATE_PERCENT_MAX = 50  # a node whose event loop is late for this share of the time explains its silent links
SYNC_S_MAX = 0.1  # far beyond any working disk, whatever its peers do

_REMEDIES: dict[str, str] = {
    Cause.DISK_HUNG: "its writes do not finish. Check the device and the kernel's log, or stop the node",
    Cause.PROPOSALS_STUCK: "its peers and links look sound. Restart the node, and report its log",
    Cause.OUT_OF_FILES: "raise the limit with ulimit -n or LimitNOFILE=, and restart the node",
}
_SLOWNESS: dict[str, str] = {
    Cause.DISK_SLOW: "has a disk that is over ten times slower than those of its peers: check or replace the device",
    Cause.CPU_STARVED: "gets far less CPU time than its peers: raise its limit, or move other programs away",
}
_LINKS: dict[str, str] = {
    Cause.NAME_UNRESOLVED: "node {node} cannot resolve the host name of node {peer}: check its DNS record",
    Cause.LINK_STALLED: (
        "data from node {node} reaches node {peer} slowly or not at all, although heartbeats pass: check the MTU, "
        "the bandwidth and the packet loss"
    ),
    Cause.LINK_SILENT: (
        "node {node} gets no answers from node {peer}, although they are connected: check the firewall and the "
        "routes in both directions"
    ),
    Cause.LINK_DOWN: "node {node} has no connection to node {peer}",
}
_CUT_OFF: dict[str, str] = {  # the most specific cause first
    Cause.NAME_UNRESOLVED: "a host name does not resolve",
    Cause.LINK_STALLED: "its data links are stalled",
    Cause.LINK_SILENT: "packets are lost in at least one direction",
    Cause.LINK_DOWN: "its connections are down",
}


def reported_impairments(replies: Iterable[StatusReply]) -> list[Impairment]:
    """Return all impairments in the replies. A node's own reply is newer than what its peers have heard from it."""
    by_node: dict[int, StatusReply] = {reply.node: reply for reply in replies}
    impairments = set()
    for reply in by_node.values():
        own = {impairment for impairment in reply.impairments if impairment.node == reply.node}
        explained = {impairment.peer for impairment in own}
        down = [peer for peer, connected, _, _ in reply.peers if not connected and peer not in explained]
        impairments |= own | {Impairment(reply.node, Cause.LINK_DOWN, peer) for peer in down}
        impairments |= {impairment for impairment in reply.impairments if impairment.node not in by_node}
    return sorted(impairments)


def nodes_out_of_files(replies: Iterable[StatusReply]) -> set[int]:
    """Return the nodes that have no free file descriptors."""
    return {node for node, cause, _ in reported_impairments(replies) if cause == Cause.OUT_OF_FILES}


def progress_problems(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report the nodes that make no durable progress, and the impaired links."""
    impairments = reported_impairments(replies)
    problems = [
        (str(cause), f"node {node} {BLOCKING[cause]}: {_REMEDIES[cause]}")
        for node, cause, _ in impairments
        if cause in BLOCKING
    ]
    answering = {reply.node for reply in replies}
    links = [link for link in impairments if link.cause in _LINKS and _is_news(link, answering)]
    for node in _too_late_to_answer(replies, links):
        text = f"node {node} gets too little CPU time to answer its peers: raise its limit, or move other programs away"
        problems.append((str(Cause.CPU_STARVED), text))
        links = [link for link in links if link.cause != Cause.LINK_SILENT or node not in (link.node, link.peer)]
    problems += _cut_off_nodes(replies, links)
    return problems + [(str(cause), _LINKS[cause].format(node=node, peer=peer)) for node, cause, peer in links]


def progress_warnings(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report the nodes that work, but are slow, rest after an impairment, or cannot write their log output."""
    warnings = [
        (str(cause), f"node {node} gives up leadership, because it {_SLOWNESS[cause]}")
        for node, cause, _ in reported_impairments(replies)
        if cause in _SLOWNESS
    ]
    for reply in replies:
        if rest_s := reply.counters.get("rest_s", 0.0):
            text = f"node {reply.node} was impaired, and gets its leadership back in {format_duration(rest_s)}"
            warnings.append(("node-resting", f"{text}: see the impaired lines of its log"))
        if reply.counters.get("output_blocked"):
            waiting = format_bytes(round(reply.counters.get("output_waiting_bytes", 0)))
            dropped = plural(round(reply.counters.get("output_lines_dropped", 0)), "line")
            text = f"nothing reads the log output of node {reply.node} ({waiting} waiting, {dropped} dropped)"
            warnings.append(("log-output-blocked", f"{text}: check the program that collects its stderr"))
    return warnings + _slow_syncs(replies) + _throttled_nodes(replies)


def _slow_syncs(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report the slow disks that no comparison reveals. A late event loop also sees its syncs end late."""
    explained = {node for node, cause, _ in reported_impairments(replies) if cause == Cause.DISK_SLOW}
    explained |= {reply.node for reply in replies if reply.counters.get("late_percent", 0) >= LATE_PERCENT_MAX}
    sync_s = {reply.node: reply.counters.get("lasting_sync_s", 0.0) for reply in replies}
    slow = sorted(node for node in sync_s if sync_s[node] >= SYNC_S_MAX and node not in explained)
    if not slow:
        return []
    nodes = ", ".join(map(str, slow))
    subject = f"the disks of nodes {nodes} take up to" if len(slow) > 1 else f"the disk of node {nodes} takes"
    slowest_ms = round(1000 * max(sync_s[node] for node in slow))
    remedy = "check the devices and their I/O limits, or publish less"
    return [("syncs-slow", f"{subject} {slowest_ms} ms for a sync: {remedy}")]


def _throttled_nodes(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report the nodes that apply backpressure to publishers."""
    warnings = []
    for reply in replies:
        if count := round(reply.counters.get("groups_throttled", 0)):
            text = f"node {reply.node} throttles publishing to {plural(count, 'Paxos group')}, because writes are slow"
            remedy = "check the links, disks and processors of the replicas, publish less, or add nodes"
            warnings.append(("publishing-throttled", f"{text}: {remedy}"))
    return warnings


def _is_news(link: Impairment, answering: Collection[int]) -> bool:
    """Return False for a link that is merely lost with an unreachable node, which has a finding of its own."""
    return link.cause in (Cause.NAME_UNRESOLVED, Cause.LINK_STALLED) or (
        link.node in answering and link.peer in answering
    )


def _too_late_to_answer(replies: Sequence[StatusReply], links: Sequence[Impairment]) -> list[int]:
    """Return the nodes whose links are silent because their own event loop is late."""
    silent = [link for link in links if link.cause == Cause.LINK_SILENT]
    late = [reply.node for reply in replies if reply.counters.get("late_percent", 0) >= LATE_PERCENT_MAX]
    return [node for node in late if cut_peers(node, silent).difference(late)]


def _cut_off_nodes(replies: Sequence[StatusReply], links: Sequence[Impairment]) -> list[tuple[str, str]]:
    """Name each node that has several impaired links, and more than any of those peers."""
    findings = []
    for reply in replies:
        peers = cut_peers(reply.node, links)
        if len(peers) > 1 and all(len(cut_peers(peer, links)) < len(peers) for peer in peers):
            causes = {link.cause for link in links if reply.node in (link.node, link.peer)}
            why = next(text for cause, text in _CUT_OFF.items() if cause in causes)
            others = ", ".join(map(str, sorted(peers)))
            findings.append(("node-cut-off", f"node {reply.node} is cut off from nodes {others}: {why}"))
    return findings
