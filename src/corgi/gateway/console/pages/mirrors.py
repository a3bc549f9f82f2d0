"""Mirrored topics."""

from corgi._internal import consumer_groups
from corgi.gateway.console.visit import Result, View, Visit, page


async def mirrors(visit: Visit) -> Result:
    """How far behind is each copy?"""
    topics = visit.monitor.feed(("mirrors",), lambda mq: mq.mirrors())
    await visit.load(topics)
    troubled_first = sorted(topics.value or (), key=lambda one: (one.protected, one.state == "promoted"))
    shown = visit.slice(troubled_first)
    groups = sorted(consumer_groups(shown.rows), key=lambda one: one.state == "following")
    return page("mirrors", shown=shown, groups=groups)


ROUTES: dict[str, View] = {"/mirrors": mirrors}
