"""Dropping the followers of failing keys from a consumer's memory. ``client/core/parked_keys`` has the steps."""

from collections.abc import Iterable
from itertools import chain, takewhile
from sys import maxsize

from corgi.client.consume.partitions.group_member import GroupMember
from corgi.client.consume.partitions.units import AssignedUnit
from corgi.client.core.parked_keys import PARKED_MAX

FOLLOWERS_MIN = 500  # fewer stay in memory; with the heads, that is below a checkpoint's limit of ranges
FAILING_S = 2.0  # a key is parked only if its head has to wait for this long, since its followers must be read again


def park_failing_keys(member: GroupMember, units: Iterable[AssignedUnit], *, at_limit: bool) -> bool:
    """Return whether keys were parked. ``at_limit``: the consumer can hold no more messages.

    Exactly once, heads are parked also without followers, because only few other messages may be unsettled.
    """
    exact = member.options.semantics == "exactly_once"
    # Until level 12: the metadata must have every key, since the next owner may repeat nothing.
    heads_max = PARKED_MAX if exact and not member.stores_all_keys else maxsize
    for_heads = exact and member.stores_all_keys
    parked = [unit for unit in units if _park(unit, heads_max, at_limit=at_limit, for_heads=for_heads)]
    for unit in parked:
        member.committer.touch(unit)
    return bool(parked)


def _park(unit: AssignedUnit, heads_max: int, *, at_limit: bool, for_heads: bool) -> bool:
    if not unit.failing or not unit.may_begin() or unit.parked.needs_rewind(unit.progress):
        return False
    new_heads = max(0, len(unit.failing) - unit.parked.open_heads) if for_heads else 0
    if not at_limit and new_heads + unit.lanes.waiting + unit.progress.unread_ranges < FOLLOWERS_MIN:
        return False
    if unit.parked.is_blocked(unit.progress, unit.failing):
        return False
    followers = {at: [one.offset for one in unit.lanes.queued(head.key)] for at, head in unit.failing.items()}
    waiting = chain(*followers.values())
    cut = unit.parked.cut_for(unit.progress, unit.failing, waiting, heads_max=heads_max, for_heads=for_heads)
    if cut is None:
        return False
    heads = {offset: head.key for offset, head in unit.failing.items() if offset < cut}
    dropped = {head: list(takewhile(cut.__gt__, followers[head])) for head in heads}
    dropped = {head: offsets for head, offsets in dropped.items() if offsets}
    for head, offsets in dropped.items():
        unit.lanes.drop_first(heads[head], len(offsets))
    unit.parked.park(unit.progress, cut, heads, dropped)
    return True
