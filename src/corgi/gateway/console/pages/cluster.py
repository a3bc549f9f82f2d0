"""The Overview, and the pages of the cluster and of one node."""

import asyncio
from functools import partial
from typing import Any

from corgi import StopCheck
from corgi.base.cluster.memory import USES
from corgi.base.errors import CorgiError
from corgi.base.jobs.job_results import GROUP_DEFAULT
from corgi.gateway.console import findings
from corgi.gateway.console.feed import Feed
from corgi.gateway.console.functions import app_of
from corgi.gateway.console.letter_index import NOT_COUNTED
from corgi.gateway.console.pages.topics import listed_topics
from corgi.gateway.console.queue_counts import counts_of
from corgi.gateway.console.visit import Result, View, Visit, page

TOP_ROWS = 5
HEALTH_WAIT_S = 4.0  # for the first report only; it takes this long only if nodes do not answer


async def overview(visit: Visit) -> Result:
    """Is everything healthy, and if not, what is the remedy?"""
    monitor = visit.monitor
    report, _ = await asyncio.gather(_report(visit), visit.load(monitor.totals, monitor.lags, monitor.dead))
    lags = sorted((monitor.lags.value or {}).values(), key=lambda lag: (-lag.behind_s, lag.description.name))
    dead, totals = monitor.dead.value or NOT_COUNTED, monitor.totals.value or {}
    known = monitor.topics.value or {}
    names, _ = listed_topics(visit, list(known.values()))
    measured = monitor.topic_rates.keys() & totals.keys() & {*names}
    busy = sorted(measured, key=lambda name: (-(totals[name].rate or 0), name))
    apps = sorted(set(filter(None, map(app_of, known.values()))))
    found = (findings.of_cluster(report) if report else []) + findings.of_consumers(lags, dead, known)
    found += await _unstarted_functions(visit)
    return page(
        "overview", report=report, findings=found, lags=lags[:TOP_ROWS], dead=monitor.dead.value,
        topics=[(name, totals[name]) for name in busy[:TOP_ROWS]], monitor=monitor, apps=apps, topic_count=len(names),
    )  # fmt: skip


async def cluster(visit: Visit) -> Result:
    """Where are the replicas, and what is moving?"""
    stops = _stop_checks(visit)
    report, _ = await asyncio.gather(_required_report(visit), stops.get())
    return page("cluster", report=report, stops=stops.value or {}, findings=findings.of_cluster(report))


async def node(visit: Visit) -> Result:
    """Can this node be stopped?"""
    number, stops = visit.query.number("id"), _stop_checks(visit)
    report, _ = await asyncio.gather(_required_report(visit), stops.get())
    found = next((one for one in report["nodes"] if one["node"] == number), None)
    if found is None:
        raise CorgiError("not-found", f"there is no node {number}", hint="the Cluster page lists the nodes")
    stop, rates = (stops.value or {}).get(number), visit.monitor.node_rates.get(number)
    return page("node", node=found, report=report, stop=stop, rates=rates, memory_uses=USES)


async def _unstarted_functions(visit: Visit) -> list[findings.Finding]:
    monitor = visit.monitor
    if monitor.lags.value is None:
        return []
    workers = monitor.lags.value.get(GROUP_DEFAULT)
    started = {unit.topic for unit in workers.description.units} if workers else set()
    known, totals = monitor.topics.value or {}, monitor.totals.value or {}
    topics = [name for name in totals if totals[name].stored and name in known and name not in started]
    feeds = {
        topic: monitor.feed(("stats", (topic, GROUP_DEFAULT)), partial(counts_of, topic, GROUP_DEFAULT))
        for topic in [topic for topic in topics if app_of(known[topic])][:TOP_ROWS]
    }
    counts = await asyncio.gather(*[feed.get() for feed in feeds.values()])
    ready = {topic: one["ready"] for topic, one in zip(feeds, counts, strict=True) if one and not one["running"]}
    return [findings.of_unstarted(topic, jobs) for topic, jobs in ready.items() if jobs]


async def _report(visit: Visit) -> dict[str, Any] | None:
    health = visit.monitor.health
    if health.value is None:
        await health.get(HEALTH_WAIT_S)
    await visit.load(health)
    return health.value


async def _required_report(visit: Visit) -> dict[str, Any]:
    report = await _report(visit)
    if report is None:
        raise (visit.monitor.health.error or CorgiError("timeout", "no node has reported its status yet")).copy()
    return report


def _stop_checks(visit: Visit) -> Feed[dict[int, StopCheck]]:
    return visit.monitor.feed("stop", lambda mq: mq.nodes.stop_checks())


ROUTES: dict[str, View] = {"/": overview, "/cluster": cluster, "/node": node}
