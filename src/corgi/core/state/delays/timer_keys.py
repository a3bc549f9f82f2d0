"""The keys under which a Paxos group stores named timers, and the ids by which clients know them (ADR 26).

An id has two forms (``base.jobs.origin_headers``), which released SDKs parse alike:

- A topic's id is what an SDK builds to cancel by name. Below feature level 7 it is also the key, so the partitions of
  a topic that share a Paxos group share their names. Such a timer keeps its key until it ends.
- A partition's id is valid together with a partition number, which every request carries. The key is this id, followed
  by that number.

From feature level 11, the name in a partition's id ends with a digest of the message's key, if that has one. It is
then another name, except that a topic's id also means it (``keyed_holders``). Any other id is its own key.

Invariant: a partition has at most one pending timer with a name, under either key.
"""

from collections.abc import Iterable, Iterator, Mapping

from corgi.base import levels
from corgi.base.jobs.origin_headers import (
    as_partition_id,
    as_topic_id,
    is_named,
    is_partition_id,
    named_timer_id,
    timer_name,
)
from corgi.base.mirroring import mirrors
from corgi.core.state.delays.keyed_timers import PARTITION_BYTES
from corgi.core.state.delays.timer_table import NamedTimer, TimerTable


def new_key(topic: int, partition: int, name: bytes, level: levels.Level) -> bytes:
    """Return the key under which a named timer is started at this feature level."""
    id_ = named_timer_id(topic, name)
    return partition_key(id_, partition) if level >= levels.PARTITION_TIMER_NAMES else id_


def partition_key(id_: bytes, partition: int) -> bytes:
    """Return the key that a name has in a partition from feature level 7. The id may have either form."""
    return as_partition_id(id_) + partition.to_bytes(PARTITION_BYTES, "big")


def key_of(id_: bytes, partition: int) -> bytes:
    """Return the key of the timer that was given this id."""
    return partition_key(id_, partition) if is_partition_id(id_) else id_


def public_id(key: bytes) -> bytes:
    """Return the id by which clients know a timer."""
    return key[:-PARTITION_BYTES] if is_partition_id(key) else key


def is_topic_key(key: bytes) -> bool:
    """Return whether this is the key of a named timer from before feature level 7."""
    return is_named(key) and not is_partition_id(key)


def own_id(id_: bytes, topic: int, config: Mapping[str, str]) -> bytes:
    """Translate the id of a named timer in a promoted topic. It may be from any of the topic's earlier clusters."""
    name = timer_name(id_)
    if name is None or mirrors.primary_topic_id(config) is None:
        return id_
    own = named_timer_id(topic, name)
    return as_partition_id(own) if is_partition_id(id_) else own


def current_key(pending: TimerTable, id_: bytes, partition: int) -> bytes:
    """Return the key that a client's id refers to. A name means whichever timer has it in the partition now."""
    holders = name_holders(pending, partition_key(id_, partition)) if is_named(id_) else []
    return holders[0][0] if holders else key_of(id_, partition)


def name_holders(pending: TimerTable, key: bytes, partitions: Iterable[int] = ()) -> list[NamedTimer]:
    """Return the pending timers with a key's name: in its partition or, for a topic's key, in all ``partitions``."""
    if is_topic_key(key):
        return _pending(pending, [key, *[partition_key(key, partition) for partition in partitions]])
    partition = int.from_bytes(key[-PARTITION_BYTES:], "big")
    found = _pending(pending, [key, as_topic_id(public_id(key))])
    return [(holder, timer) for holder, timer in found if timer.partition == partition]


def keyed_holders(pending: TimerTable, key: bytes, partitions: Iterable[int]) -> Iterator[NamedTimer | None]:
    """Yield the timers that a topic's key means beside its ``name_holders``, or None to pause."""
    for partition in list(partitions) if is_topic_key(key) else ():
        yield from pending.keyed(partition_key(key, partition))


def _pending(pending: TimerTable, keys: Iterable[bytes]) -> list[NamedTimer]:
    return [(key, timer) for key in keys if (timer := pending.get(key)) is not None]
