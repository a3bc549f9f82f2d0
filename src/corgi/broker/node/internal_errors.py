"""What a node has set aside after unexpected exceptions, for its status and its metrics."""

from collections.abc import Mapping, Sequence

from corgi.base.ids import GroupId
from corgi.broker.paxos_groups.group import Group
from corgi.broker.service.scopes import Kind, Scopes
from corgi.wire.messages import SetAside

LISTED_MAX = 100


def set_aside(scopes: Scopes, groups: Sequence[Group], stop_causes: Mapping[GroupId, str]) -> list[SetAside]:
    """Return the stopped Paxos groups, and then whatever else has failed recently."""
    entries = [
        SetAside(Kind.GROUP.value, f"Paxos group {group.id} at slot {group.stopped_at}", stop_causes[group.id], 1)
        for group in groups
        if group.stopped_at
    ]
    for kind in (Kind.SERVICE, Kind.REQUEST, Kind.TOPIC):
        entries += [
            SetAside(kind.value, scopes.describe(subject), failures.cause, failures.count)
            for subject, failures in scopes.failures.items()
            if subject.kind is kind
        ]
    return entries
