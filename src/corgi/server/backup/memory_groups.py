"""The part of a memory group that a backup keeps: what operators have set, and nothing that refers to messages."""

from corgi.base.ids import FIRST_USER_TOPIC, Ballot
from corgi.base.jobs.queue_controls import NO_CONTROLS
from corgi.core.log.snapshot import encode_snapshot
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled
from corgi.core.state.snapshots.snapshot import Capture


def without_messages(full: Machine) -> Machine:
    """Return a group with empty partitions, schedules and controls. A mirror fills its copies again."""
    kept = Machine(full.group, full.groups)
    kept.applied, kept.level = full.applied, full.level
    for (topic, partition), log in full.partitions.items():
        if topic >= FIRST_USER_TOPIC and log.mirror is None:
            empty = kept.partitions[topic, partition] = PartitionLog(topic, partition)
            empty.version, empty.batch_bytes_max = log.version, log.batch_bytes_max
            empty.configure(log.config)
    kept.schedules.load(one for one in full.schedules.by_key.values() if (one.topic, one.partition) in kept.partitions)
    for key, settled in full.settled.items():
        if (settled.controls != NO_CONTROLS or settled.declared) and (key.topic, key.partition) in kept.partitions:
            kept.settled.put(key, Settled(controls=settled.controls, unstarted=True, declared=settled.declared))
    return kept


def encode_state(machine: Machine) -> bytes:
    """Return a snapshot for ``layout.decode_state``."""
    capture = Capture(machine)
    sections = encode_snapshot(machine.group, machine.applied, Ballot(0), capture.sections())
    content = b"".join([chunk for chunks in sections for chunk in chunks])
    capture.end()
    return content
