"""Trace notes for the endings of submitted jobs that leave no settlement in the history.

There are two: an acknowledgement in a transaction, and a deletion while the consumer group does not exist. Without a
note, the next reset or purge that spans such a job would seem to have ended it. A note that fails is not repeated,
because it could then follow a later record about the job.
"""

from typing import override

from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.ids import CHECKPOINTS
from corgi.base.jobs.trace_records import CommitDetail
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.settlement.settlements import SUBMIT_S
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.consumers.cursors import CursorKey
from corgi.core.state.queues.settled_sets import Unrecorded
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.core.state.queues.trace_notes import DeletionNote, TraceNote, encode_note


class EndingNotes(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions) -> None:
        self._host = host
        self._led = led

    @override
    def applied(self, group: PaxosGroup) -> None:
        unrecorded = group.machine.settled.changed.unrecorded
        while unrecorded:
            jobs = unrecorded.popleft()
            log = group.machine.partitions.get((jobs.key.topic, jobs.key.partition))
            if group.replica.leading and log is not None and jobs.key.group == log.settings.results_group:
                self._record(group, jobs)

    def _record(self, group: PaxosGroup, jobs: Unrecorded) -> None:
        first, _ = jobs.offsets
        id_ = f"{group.machine.applied}/{first}"
        if jobs.is_acknowledged:
            work = self._led.find_consumers(jobs.key)
            if work is not None and (worker := work.holder_of(first)):  # else it may be an old command, applied again
                self._write(group, jobs.key, TraceNote(id_, worker, commit=CommitDetail(handled=(jobs.offsets,))))
        else:
            self._write(group, jobs.key, DeletionNote(id_, "", deleted=(jobs.offsets,)))

    def _write(self, group: PaxosGroup, key: SettledKey, note: TraceNote) -> None:
        batch = encode_note(CursorKey(*key, 0), note, self._host.wall_ms())
        body = encode_append(CHECKPOINTS, int(group.id), batch)
        ballot = group.replica.ballot
        self._host.submit(group.id, CommandKind.DATA, body, lambda _: None, timeout_s=SUBMIT_S, fence=ballot)
