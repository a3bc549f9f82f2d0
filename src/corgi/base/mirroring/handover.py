"""The records of a handover from a source cluster to the cluster that promotes its topics (ADR 51).

The source's record is two topic settings, which freeze the topic. The target's is a label of the promoted topic.
"""

from collections.abc import Iterable, Mapping

from corgi.base.cluster.incarnation import history_id
from corgi.base.mirroring import mirrors

# In the source
FREEZE = "freeze"  # DRAINING or FROZEN
FREEZE_FOR = "freeze_for"  # the history of the cluster that takes the topic over
SETTINGS = (FREEZE, FREEZE_FOR)
DRAINING = "draining"  # no further jobs are delivered
FROZEN = "frozen"  # nothing changes the topic's messages, jobs, offsets, timers or schedules

# In the target
HANDOVER = "label.mirror_handover"  # PENDING or COMPLETE; absent if the source is to stay open
PENDING = "pending"  # the source's topic has yet to be frozen
COMPLETE = "complete"

CORGI_CLUSTER = "corgi-"  # precedes the cluster ID in the setting ``mirror_origin``


def is_pending(config: Mapping[str, str]) -> bool:
    """Return whether this is a promoted topic whose source topic may still accept writes."""
    return config.get(mirrors.STATE) == mirrors.PROMOTED and config.get(HANDOVER) == PENDING


def source_of(config: Mapping[str, str]) -> tuple[str, str, str]:
    """Return the cluster ID, topic ID and incarnation of a copy's source. They are empty unless that is Corgi."""
    cluster, _, topic = config.get(mirrors.ORIGIN, "").rpartition("/")
    if not cluster.startswith(CORGI_CLUSTER):
        return "", "", ""
    topic_id, _, incarnation = topic.partition(".")
    return cluster.removeprefix(CORGI_CLUSTER), topic_id, incarnation


def source_history(config: Mapping[str, str]) -> str:
    """Return the history of the Corgi cluster from which a topic is or was copied, or ""."""
    cluster, _, incarnation = source_of(config)
    return cluster and history_id(cluster, incarnation)


def has_handed_over(history: str, configs: Iterable[Mapping[str, str]]) -> bool:
    """Return whether some of the topics with these settings are from that source, and all of those are promoted."""
    states = {config.get(mirrors.STATE) for config in configs if source_history(config) == history}
    return states == {mirrors.PROMOTED}
