"""The Commit request: checkpoints of consumer groups, alone or atomically with the results of processing.

Checkpoints without results are batched into one command per Paxos group, and succeed or fail individually. A checkpoint
that names its expected version gets a command of its own. Checkpoints with results form a single atomic command, so
they must all be in one Paxos group. Any node accepts a Commit; ownership is checked when it is applied.
"""

from collections.abc import Iterator, Sequence

from corgi.base.batches.batch import check_batch
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import BY_NUMBER, OK, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, Offset, TopicId
from corgi.base.limits import COMMAND_BYTES_MAX
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.consumers import rules
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.steps import in_parts
from corgi.broker.service.validation import check_capacity, check_writable
from corgi.core.state.commands import CursorGuard, guard_cursor_at
from corgi.core.state.consumers.cursors import CheckpointRecord, CursorKey, encode_checkpoint
from corgi.core.state.outcomes import Outcome
from corgi.core.state.queues.trace_notes import with_detail
from corgi.wire.group_messages import Commit, CommitEntry, CommitReply

NO_OFFSET = Offset(-1)
NO_TIME = -1
ANY_VERSION = -1
_Append = tuple[TopicId, int, memoryview | bytes]


class _Answer:
    """The reply to one Commit, sent when ``waiting`` reaches zero."""

    def __init__(self, client: ClientSession, correlation: int, message: Commit) -> None:
        self.client = client
        self.correlation = correlation
        self.entries = [OK] * len(message.entries)
        self.results = [(OK, NO_OFFSET, NO_TIME)] * len(message.results)
        self.detail = ""
        self.waiting = 1

    def refuse(self, place: int, error: int, detail: str) -> None:
        self.entries[place] = error
        self.detail = self.detail or detail or BY_NUMBER[error].meaning

    def done(self) -> None:
        self.waiting -= 1
        if not self.waiting and not self.client.closed:
            reply = CommitReply(tuple(self.entries), tuple(self.results), self.detail)
            self.client.reply(self.correlation, reply)


class Commits(Service):
    """Handles Commit requests."""

    def __init__(self, host: ServiceHost, router: PartitionRouter) -> None:
        self._host = host
        self._router = router

    @handles(Commit, permission=rules.may_commit, messaging=True)
    def received(self, client: ClientSession, correlation: int, message: Commit, payload: memoryview) -> None:
        """Raises CorgiError if the request is refused before anything is submitted."""
        answer = _Answer(client, correlation, message)
        patience_s = timeout_s(message.timeout_ms)
        if message.results:
            self._commit_with_results(answer, message, payload, patience_s)
            answer.done()
        else:
            self._host.steps.run_serially(client, self._in_parts(answer, message, patience_s))

    def _in_parts(self, answer: _Answer, message: Commit, patience_s: float) -> Iterator[None]:
        yield from in_parts(
            message.entries, lambda first, some: self._commit_without_results(answer, message, first, some, patience_s)
        )
        answer.done()

    def _commit_without_results(
        self, answer: _Answer, message: Commit, first: int, entries: Sequence[CommitEntry], patience_s: float
    ) -> None:
        """Submit checkpoints without results. ``first`` is the index of ``entries[0]`` in the message."""
        plain: dict[GroupId, tuple[list[int], list[_Append]]] = {}
        for place, entry in enumerate(entries, first):
            try:
                group = self._router.to_write(entry.topic, entry.partition).group
            except CorgiError as error:
                answer.refuse(place, error.kind.number, error.message)
                continue
            append = (CHECKPOINTS, int(group), self._batch(message, entry))
            if entry.version == ANY_VERSION:
                places, appends = plain.setdefault(group, ([], []))
                places.append(place)
                appends.append(append)
            else:
                self._submit(answer, group, [place], encode_data([append], [_guard(message, entry)]), patience_s)
        for group, (places, appends) in plain.items():
            self._submit(answer, group, places, encode_data(appends), patience_s)

    def _commit_with_results(self, answer: _Answer, message: Commit, payload: memoryview, patience_s: float) -> None:
        group, appends = self._results(message, payload)
        for entry in message.entries:
            if entry.version == ANY_VERSION:
                raise CorgiError("invalid-argument", "a checkpoint with results must name the version that it replaces")
            if self._router.to_write(entry.topic, entry.partition).group != group:
                raise _wrong_group_error(entry.topic, entry.partition, group)
            appends.append((CHECKPOINTS, int(group), self._batch(message, entry)))
        guards = [_guard(message, entry) for entry in message.entries]
        body = encode_data(appends, guards)
        if len(body) > COMMAND_BYTES_MAX:
            text = f"the results of one commit take {len(body)} bytes; the limit is {COMMAND_BYTES_MAX}"
            raise CorgiError("record-too-large", text)
        count = len(message.results)

        def applied(outcome: Outcome) -> None:
            if outcome.error:
                for place in range(len(answer.entries)):
                    answer.refuse(place, outcome.error, outcome.detail)
                answer.results = [(outcome.error, NO_OFFSET, NO_TIME)] * count
            else:
                stored = outcome.appends[:count]
                answer.results = [(OK, result.base_offset, outcome.timestamp_ms) for result in stored]
            answer.done()

        answer.waiting += 1
        self._host.submit(group, CommandKind.DATA, body, applied, timeout_s=patience_s, fence=Unfenced.REQUEST)

    def _results(self, message: Commit, payload: memoryview) -> tuple[GroupId, list[_Append]]:
        """Validate the results. Return their common Paxos group and their batches."""
        first = message.entries[0]
        group = self._router.to_write(first.topic, first.partition).group
        appends: list[_Append] = []
        at = 0
        for topic, partition, length in message.results:
            batch = payload[at : at + length]
            at += length
            header = check_batch(batch)
            if header.producer_id >= 0:
                raise CorgiError("invalid-argument", "results must not have a producer id: the checkpoint deduplicates")
            place = self._router.to_write(topic, partition)
            check_writable(place, batch)
            if place.group != group:
                raise _wrong_group_error(topic, partition, group)
            if place.check_size is not None and self._adds_to(topic, message, group):
                check_capacity(place, batch)
            appends.append((topic, partition, batch))
        return group, appends

    def _adds_to(self, topic: TopicId, message: Commit, group: GroupId) -> bool:
        """Return False for results in one of the commit's input topics, and for a commit that was applied before."""
        first = message.entries[0]
        key = CursorKey(message.group, first.topic, first.partition, first.slice)
        replica = self._host.groups[group]
        is_repeated = replica.is_serving and replica.machine.cursors.get(key).version > first.version
        return not is_repeated and all(entry.topic != topic for entry in message.entries)

    def _submit(self, answer: _Answer, group: GroupId, places: list[int], body: bytes, patience_s: float) -> None:
        def applied(outcome: Outcome) -> None:
            for i, place in enumerate(places):
                error = outcome.appends[i].error if outcome.appends else outcome.error
                if error:
                    answer.refuse(place, error, outcome.detail)
            answer.done()

        answer.waiting += 1
        self._host.submit(group, CommandKind.DATA, body, applied, timeout_s=patience_s, fence=Unfenced.REQUEST)

    def _batch(self, message: Commit, entry: CommitEntry) -> bytes:
        key = CursorKey(message.group, entry.topic, entry.partition, entry.slice)
        record = CheckpointRecord(
            entry.owner_epoch, message.member, entry.offset, entry.ranges, entry.metadata, entry.reset
        )
        if entry.detail is not None:
            record = with_detail(record, entry.detail)
        return encode_checkpoint(key, record, self._host.wall_ms())


def _guard(message: Commit, entry: CommitEntry) -> tuple[int, bytes]:
    return guard_cursor_at(
        CursorGuard(
            message.group, entry.topic, entry.partition, entry.slice, entry.owner_epoch, message.member,
            entry.version, entry.offset, entry.ranges,
        )
    )  # fmt: skip


def _wrong_group_error(topic: TopicId, partition: int, group: GroupId) -> CorgiError:
    return CorgiError(
        "invalid-argument",
        f"partition {partition} of topic {topic} is not in the input's Paxos group {group}",
        hint="create the topic of the results with colocate_with=<input topic> and publish to the input's partition,"
        " or use a transaction",
    )
