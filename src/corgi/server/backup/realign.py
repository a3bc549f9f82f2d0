"""Repairs for Paxos groups whose logs end at different moments, as they do after a recovery from survivors.

Unlike a backup's cut, such logs may show an effect without its cause. Each repair is an ordinary command.
"""

from collections.abc import Callable, Sequence

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import META
from corgi.broker.transactions import record_format
from corgi.broker.transactions.record_format import Phase
from corgi.core.state.atomic.transaction_records import TRANSACTION
from corgi.core.state.atomic.transaction_rules import encode_marker
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.nodes import encode_changes, policy_change

PADDING_RECORDS = 1_000  # per batch

Apply = Callable[[Machine, CommandKind, bytes], None]


def skip_lost_metadata(machines: Sequence[Machine], apply: Apply) -> int:
    """Move the end of `__meta` past every version that a group has seen. Return the number of topics without a name.

    A topic's id is its offset in `__meta`. Otherwise a new topic would get the id, and the messages, of one whose
    creation was lost. Such a topic now counts as deleted, and the leaders close its partitions.
    """
    meta = machines[0]
    assert meta.topics is not None
    versions = [log.version for machine in machines for log in machine.partitions.values()]
    missing = max(versions + [machine.closed_version for machine in machines]) - meta.topics.end
    opened = {topic for machine in machines for topic in machine.open_partitions}
    unnamed = sum(topic not in meta.topics.by_id and not meta.topics.deleted(topic) for topic in opened)
    if missing > 0:
        meta.level = max(meta.level, levels.REPLICA_SETS)  # for node records; the new folder has the newest level
    for _ in range(0, missing, PADDING_RECORDS):
        changes = [policy_change(meta.nodes.view.policy)] * min(missing, PADDING_RECORDS)
        apply(meta, CommandKind.DATA, encode_data([(META, 0, encode_changes(changes, meta.log_time_ms))]))
    return unnamed


def end_orphaned_transactions(machines: Sequence[Machine], apply: Apply) -> None:
    """End the open transactions that no record will ever end, because they would block readers of committed data.

    One is committed if its record says so, and aborted if its outcome is unknown.
    """
    stored = (item for machine in machines for item in machine.transaction_records.by_key.items())
    decoded = (record_format.decode(one.body) for key, one in stored if key.startswith(TRANSACTION))
    records = {(record.producer_id, record.number): record for record in decoded}
    for machine in machines:
        for producer_id, fence in list(machine.transactions.running.items()):
            record = records.get((producer_id, fence.number))
            if record is None or record.state == Phase.DONE:
                commit = record is not None and record.committed
                marker = encode_marker(producer_id, fence.epoch, fence.number, machine.log_time_ms, commit=commit)
                apply(machine, CommandKind.MARKER, marker)
