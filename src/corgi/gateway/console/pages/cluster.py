"""The Overview, and the pages of the cluster and of one node."""

from __future__ import annotations

import asyncio
from typing import Any

from corgi import StopCheck
from corgi.base.errors import CorgiError
from corgi.base.memory import USES
from corgi.gateway.console import findings
from corgi.gateway.console.feed import Feed
from corgi.gateway.console.letter_index import NOT_COUNTED
from corgi.gateway.console.visit import Result, View, Visit, page

TOP_ROWS = 5
HEALTH_WAIT_S = 4.0  # for the first report only; it takes this long only if nodes do not answer


async def overview(visit: Visit) -> Result:
    """Is everything healthy, and if not, what is the remedy?"""
    monitor = visit.monitor
    report, _ = await asyncio.gather(_report(visit), visit.load(monitor.totals, monitor.lags, monitor.dead))
    lags = sorted((monitor.lags.value or {}).values(), key=lambda lag: (-lag.behind_s, lag.description.name))
    dead, totals = monitor.dead.value or NOT_COUNTED, monitor.totals.value or {}
    busy = sorted(monitor.topic_rates.keys() & totals.keys(), key=lambda name: (-(totals[name].rate or 0), name))
    found = (findings.of_cluster(report) if report else []) + findings.of_consumers(lags, dead)
    return page(
        "overview", report=report, findings=found, lags=lags[:TOP_ROWS], dead=monitor.dead.value,
        topics=[(name, totals[name]) for name in busy[:TOP_ROWS]], monitor=monitor,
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
