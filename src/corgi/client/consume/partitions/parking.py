"""Dropping the followers of a unit's failing keys from a consumer's memory. ``core/parked_keys`` has the steps."""

from __future__ import annotations

from itertools import chain, takewhile

from corgi.client.consume.delivered import AssignedUnit

FOLLOWERS_MIN = 500  # fewer stay in memory; with the heads, that is below a checkpoint's limit of ranges
FAILING_S = 2.0  # a key is parked only if its head has to wait for this long, since its followers must be read again


def park_failing_keys(unit: AssignedUnit, *, at_limit: bool) -> bool:
    """Return whether messages were dropped. ``at_limit``: the consumer can hold no more of them."""
    if not unit.failing or not unit.may_begin() or unit.lanes.waiting < (1 if at_limit else FOLLOWERS_MIN):
        return False
    followers = {at: [one.offset for one in unit.lanes.queued(head.key)] for at, head in unit.failing.items()}
    cut = unit.parked.cut_for(unit.progress, unit.failing, chain(*followers.values()))
    if cut is None:
        return False
    heads = {offset: head.key for offset, head in unit.failing.items() if offset < cut}
    dropped = {head: list(takewhile(cut.__gt__, followers[head])) for head in heads}
    dropped = {head: offsets for head, offsets in dropped.items() if offsets}
    for head, offsets in dropped.items():
        unit.lanes.drop_first(heads[head], len(offsets))
        for offset in offsets:
            unit.progress.done(offset)
    unit.parked.park(cut, heads, dropped)
    return True
