"""The consumer groups whose jobs a standby leaves to its primary (ADR 45).

They are those that its mirror selects, and any other that the primary may have, unless the mirror excludes it. The
primary may have any consumer group until a mirror has listed them. A consumer group that has progress of its own in
this cluster is never among them.
"""

from collections.abc import Collection, Mapping
from enum import Enum, auto
from functools import lru_cache

from corgi.base.errors import CorgiError
from corgi.base.mirroring import mirrors
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.broker.service.host import PaxosGroup
from corgi.broker.service.patterns import compile_pattern
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settlement_records import SettledKey

PRIMARY_GROUP = (
    "the topic is a standby, so the jobs of this consumer group run in the primary cluster until it is promoted; to "
    "run them here, start the mirror with --exclude-groups"
)
_SELECTIONS_MAX = 1_024  # cached results


class _Match(Enum):
    SELECTED = auto()
    EXCLUDED = auto()
    NEITHER = auto()


def is_primary_group(group: str, config: Mapping[str, str], own: Collection[str] = ()) -> bool:
    """Return whether only a mirror may change the consumer group's jobs in a topic with these settings.

    ``own`` has the partition's own consumer groups, if this node knows them. A label has those of the whole topic.
    """
    settings = ParsedSettings.of(config)
    if not settings.follows_jobs:
        return False
    if group in own or mirrors.lists_group(config, mirrors.OWN_GROUPS, group):
        return False
    match = _match(settings.mirror_groups, group)
    if match is _Match.NEITHER:
        return mirrors.lists_group(config, mirrors.PRIMARY_GROUPS, group) or not _has_listed_groups(config)
    return match is _Match.SELECTED


def is_primary_group_in(paxos_group: PaxosGroup, log: PartitionLog, group: str) -> bool:
    """Like ``is_primary_group``, for a partition that this node hosts."""
    if log.mirror is None:
        return False
    return is_primary_group(group, log.config, paxos_group.machine.settled.own_groups(log))


def refusal_of(log: PartitionLog) -> CorgiError:
    """Return the error for a worker whose jobs belong to another cluster."""
    return CorgiError("topic-frozen") if log.frozen else CorgiError("topic-mirrored", PRIMARY_GROUP)


def check_own_group(paxos_group: PaxosGroup, key: SettledKey, config: Mapping[str, str]) -> None:
    """Raise CorgiError "topic-mirrored" if ``is_primary_group`` holds."""
    machine = paxos_group.machine
    log = machine.partitions.get((key.topic, key.partition))
    own = () if log is None else machine.settled.own_groups(log)
    if is_primary_group(key.group, config, own):
        raise CorgiError("topic-mirrored", PRIMARY_GROUP)


def _has_listed_groups(config: Mapping[str, str]) -> bool:
    """Return whether the copy's mirror is known to list the primary's consumer groups.

    That of release 0.5.0 does not, and removes both labels. That of 0.6.0 omits an empty list, so it is recognised only
    by the other label or by an exclusion, which 0.5.0 cannot write.
    """
    _, exclude = mirrors.split_selection(ParsedSettings.of(config).mirror_groups)
    return mirrors.PRIMARY_GROUPS in config or mirrors.OWN_GROUPS in config or bool(exclude)


@lru_cache(_SELECTIONS_MAX)
def _match(selection: str, group: str) -> _Match:
    """The mirror matches with Python's engine. Where RE2 might disagree, the consumer group counts as selected."""
    if not (group.isascii() and group.isprintable()) or "{," in selection or "[:" in selection:
        return _Match.SELECTED
    include, exclude = mirrors.split_selection(selection)
    try:
        if exclude and compile_pattern(exclude).fullmatch(group.encode()):
            return _Match.EXCLUDED
        return _Match.SELECTED if compile_pattern(include).fullmatch(group.encode()) else _Match.NEITHER
    except CorgiError:
        return _Match.SELECTED
