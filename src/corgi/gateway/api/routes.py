"""The routes of the API."""

from litestar import Router

from corgi.gateway.api import (
    consuming,
    delays,
    failures,
    filters,
    jobs,
    nodes,
    publishing,
    queues,
    reading,
    results,
    topics,
    users,
)
from corgi.gateway.api.group_warnings import with_group_warnings

SUBJECTS = {
    "Publishing": publishing.HANDLERS,
    "Reading": reading.HANDLERS,
    "Consuming": consuming.HANDLERS,
    "Topics and consumer groups": (*topics.HANDLERS, *filters.HANDLERS),
    "Queues": queues.HANDLERS,
    "Jobs": jobs.HANDLERS,
    "Results": results.HANDLERS,
    "Dead letters and traces": failures.HANDLERS,
    "Timers and schedules": delays.HANDLERS,
    "Cluster": nodes.HANDLERS,
    "Users and tokens": users.HANDLERS,
}


def api_router() -> Router:
    subjects = []
    for tag, handlers in SUBJECTS.items():
        middleware = [with_group_warnings] if tag in ("Queues", "Jobs") else []
        subjects.append(Router("/", route_handlers=list(handlers), tags=[tag], middleware=middleware))
    return Router("/v1", route_handlers=subjects)
