"""Notices between partitions: a child's outcome for its parent, and a cancelled parent's order for its children.

A job stays watched until its notices are stored in the partitions that they are for. That is replicated, so each leader
sends them until one succeeds, and no way of ending a job needs to know about flows.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice

from msgspec.structs import replace

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs import flows
from corgi.base.jobs.dead_letters import encode_letters
from corgi.base.jobs.flows import Entry, EntryKind
from corgi.base.jobs.job_results import token_of
from corgi.broker.queues.flows import edits, records
from corgi.broker.queues.flows.journals import RECORD_BYTES, ROUND_WEIGHT, Journals, Round
from corgi.broker.queues.flows.records import NOTICE_PREFIX, Head, Notice, decoded
from corgi.broker.queues.flows.steps_topics import StepsTopics
from corgi.broker.queues.flows.watch_list import flip
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.settlement.settlements import SUBMIT_S
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.waits import failure_of, submit
from corgi.core.state.queues.ending_ranges import Reason
from corgi.wire.outcome_messages import JOBS_MAX, JobQuery, JobReport

Reports = Callable[[Partition, Sequence[JobQuery]], Awaitable[Sequence[JobReport]]]
Destination = tuple[str, int]  # the topic of the jobs, and a partition
Leading = Callable[[TopicId, int], Journals | None]  # the journals of a partition, if this node writes them
RETRY_S = 0.25
MARK_S = 0.02
FINISHING_MAX = 5_000  # jobs, including those that wait to try again
NOTICES_PER_COMMAND = 500
_CANCELS_CHILDREN = (Reason.CANCELLED, Reason.PURGED)


class Inbox:
    """Applies the notices that other leaders have appended to a partition."""

    def __init__(self, journals: Journals) -> None:
        self._journals = journals

    @property
    def has_work(self) -> bool:
        return self._next_foreign(self._journals.cursors.applied) < self._journals.log.end

    async def apply(self) -> None:
        """Apply the next notices. Raises CorgiError."""
        journals, log = self._journals, self._journals.log
        reader, notices = journals.reader(log), []
        offset, weight = self._next_foreign(journals.cursors.applied), 0
        while offset < log.end and weight < ROUND_WEIGHT:
            found, end = await reader.batch_from(Offset(offset))
            for key, value, headers, _ in found.values():
                is_notice = key is not None and key.startswith(NOTICE_PREFIX)
                if is_notice and (notice := decoded(records.NOTICE, value)) and records.is_head_key(notice.token):
                    outcome = notice.outcome and records.with_headers(notice.outcome, headers)
                    notices.append(Notice(notice.token, outcome))
                    weight += _weight_of(notices[-1])
            offset, weight = self._next_foreign(end), weight + 1

        def edit(round_: Round) -> None:
            for notice in notices:
                round_.store(notice.key, None)
                edits.apply_notice(round_, notice, journals.part.log.end)
            applied = max(self._next_foreign(offset), round_.cursors.applied)
            round_.cursors = replace(round_.cursors, applied=applied)

        await journals.change({notice.token for notice in notices}, edit, weight)
        journals.own = {first: end for first, end in journals.own.items() if first >= journals.cursors.applied}

    def _next_foreign(self, offset: int) -> int:
        while offset in self._journals.own:
            offset = self._journals.own[offset]
        return offset


class Finisher:
    """Sends the notices of the watched jobs that have ended, and then marks them as finished."""

    def __init__(
        self,
        host: ServiceHost,
        sleeps: Sleeps,
        topics: StepsTopics,
        reports: Reports,
        journals: Journals,
        leading: Leading,
    ) -> None:
        self._leading = leading
        self._host = host
        self._sleeps = sleeps
        self._topics = topics
        self._reports = reports
        self._journals = journals
        self._part = journals.part
        self._finishing: dict[bytes, int] = {}  # with the offset in the results topic before which its result is not
        self._known: dict[int, int] = {}  # a bit for each of their offsets
        self._results_from = 0  # the results of the watched jobs that have not been seen to end follow this offset

    @property
    def has_work(self) -> bool:
        return bool(self._finishing or self._journals.watched.unlocated or self._ended())

    @property
    def results_needed_from(self) -> int | None:
        """The first offset of the results topic that retention must keep, so that no parent misses a result."""
        return min([self._results_from, *self._finishing.values()]) if self._journals.watched else None

    def start(self, results_end: int, then: Callable[[], object]) -> None:
        """Begin to finish the jobs that have ended. ``then`` is called after each portion."""
        while len(self._finishing) < FINISHING_MAX and (jobs := self._ended()):
            self._finishing |= dict.fromkeys(jobs, self._results_from)
            flip(self._known, set(jobs.values()))
            self._host.driver.spawn(self._finish_portion(jobs, then))
        if len(self._finishing) < FINISHING_MAX and not self._journals.watched.unlocated:
            self._results_from = results_end

    async def locate(self) -> None:
        """Find the offsets of the children that were just stored. One whose message is gone has ended."""
        unlocated = dict(islice(self._journals.watched.unlocated.items(), ROUND_WEIGHT))
        log, reader = self._part.log, self._journals.reader(self._part.log)
        offset, end = min([one.origin for one in unlocated.values()]), log.end
        found: dict[bytes, int] = {}
        while offset < end and len(found) < len(unlocated):
            jobs, offset = await reader.batch_from(Offset(offset))
            for at, (_, _, headers, _) in jobs.items():
                if (token := token_of(headers)) is not None and token in unlocated:
                    found.setdefault(token, at)

        def edit(round_: Round) -> None:
            for token, at in found.items():
                if (head := round_.heads[token]) is not None and head.offset < 0:
                    round_.put(token, replace(head, offset=at))

        await self._journals.change(found, edit)
        if gone := [token for token in unlocated if token in self._journals.watched.unlocated]:
            await self._finish(dict.fromkeys(gone[:JOBS_MAX], -1))

    def _ended(self) -> dict[bytes, int]:
        part = self._part
        ended = self._journals.watched.ended(self._journals.settled(), part.log.start, part.log.end, self._known)
        return dict(islice((job for job in ended if job[0] not in self._finishing), JOBS_MAX))

    async def _finish_portion(self, jobs: dict[bytes, int], then: Callable[[], object]) -> None:
        with self._host.driver.only_while(self._journals.refusal):
            if await failure_of(self._finish(jobs)):
                await self._sleeps.sleep(RETRY_S)
            for token in jobs:
                del self._finishing[token]
            flip(self._known, set(jobs.values()))
            then()

    async def _finish(self, jobs: dict[bytes, int]) -> None:
        """``jobs`` has the offset at which each has ended. Raises CorgiError if some are left."""
        with self._host.driver.only_while(self._journals.refusal):
            heads = {token: head for token, head in (await self._journals.heads(jobs)).items() if head is not None}
            outgoing: dict[Destination, list[tuple[bytes, Notice]]] = {}
            left = await self._add_outcomes(outgoing, {token: head for token, head in heads.items() if head.parent})
            for token, head in heads.items():
                if head.has_children and self._reason(jobs[token]) in _CANCELS_CHILDREN:
                    await self._add_cancellations(outgoing, token, head)
            sends = {
                to: self._host.driver.start(self._send(to, [one for _, one in sent])) for to, sent in outgoing.items()
            }
            for destination, sending in sends.items():
                if await failure_of(sending):
                    left |= {token for token, _ in outgoing[destination]}
            done = {token: offset for token, offset in jobs.items() if token not in left}
            # Nothing waits for these marks, so those of several portions share a round.
            await self._sleeps.sleep(MARK_S - self._host.clock.now() % MARK_S)
            await self._journals.change(done, partial(self._mark_finished, done))
        if left:
            raise CorgiError("unsettled", "some endings are not final, or their notices are not stored")

    def _mark_finished(self, jobs: dict[bytes, int], round_: Round) -> None:
        for token, offset in jobs.items():
            head = round_.heads[token]
            if head is None:  # somebody has deleted the record
                self._journals.watched.forget(token)
            elif head.offset == offset and self._reason(offset) is not None:
                round_.put(token, replace(head, is_finished=True, wake_at=0, wake=0))

    def _reason(self, offset: int) -> Reason | None:
        part = self._part
        if not 0 <= offset < part.log.end:
            return Reason.FORGOTTEN
        return self._host.groups[part.group].machine.ending_of(part.log, offset)

    async def _add_outcomes(
        self, outgoing: dict[Destination, list[tuple[bytes, Notice]]], children: dict[bytes, Head]
    ) -> set[bytes]:
        """Add the outcomes of children, and return those whose endings are not final yet."""
        tokens, left = list(children), set(children)
        queries = [JobQuery(token, children[token].offset) for token in tokens]
        for report in await self._reports(self._part, queries) if queries else ():
            token, state = tokens[report.index], "result_expired" if report.state == "unknown" else report.state
            parent = children[token].parent
            if parent is not None and (report.query is None or report.state == "unknown"):
                error = report.error[: flows.TEXT_CHARACTERS_MAX]
                value = flows.UNDONE if children[token].has_undone and state != "succeeded" else report.value
                outcome = Entry(EntryKind.OUTCOME, token.decode(), value, report.offset, error, state=state)
                outcome = replace(outcome, supplement=report.supplement)
                outgoing.setdefault((parent.topic, parent.partition), []).append((token, Notice(parent.token, outcome)))
                left.discard(token)
            elif report.query is not None and report.query.offset != children[token].offset:  # a copy continues it
                offset = report.query.offset
                await self._journals.change([token], partial(edits.run_at, token=token, offset=offset))
        return left

    async def _add_cancellations(
        self, outgoing: dict[Destination, list[tuple[bytes, Notice]]], token: bytes, head: Head
    ) -> None:
        """Add an order for each child that has not succeeded. It may not be submitted yet, or may have been retried."""
        children: dict[bytes, Destination] = {}
        number, own = 0, flows.token_of_life(token, head.life)
        while number < head.count:
            for entry in await self._journals.entries(token, number, head.count):
                number += 1
                if entry.kind == EntryKind.CALL:
                    children |= {one: (entry.text, partition) for _, partition, one in flows.children_of(own, entry)}
                elif entry.kind == EntryKind.OUTCOME and entry.state == "succeeded":
                    children.pop(entry.name.encode(), None)
        for child, destination in children.items():
            outgoing.setdefault(destination, []).append((token, Notice(child)))

    async def _send(self, destination: Destination, notices: list[Notice]) -> None:
        """Store notices, unless their jobs' topic is gone, or apply them if this node leads it. Raises CorgiError."""
        name, partition = destination
        source = self._host.meta.topics.get(name)
        journals = None if source is None else self._leading(source.topic, partition)
        if journals is not None and (weight := sum(map(_weight_of, notices))) <= ROUND_WEIGHT:

            def edit(round_: Round) -> None:
                for notice in notices:
                    edits.apply_notice(round_, notice, journals.part.log.end)

            await journals.change({notice.token for notice in notices}, edit, weight)
            return
        topic = await self._topics.for_notices(name)
        if topic is None or partition >= topic.partitions:
            return
        now_ms = self._host.wall_ms()
        for first in range(0, len(notices), NOTICES_PER_COMMAND):
            fields = [one.record(now_ms) for one in notices[first : first + NOTICES_PER_COMMAND]]
            for batch in encode_letters(fields):
                body, group = encode_data([(topic.topic, partition, batch)]), topic.group_of(partition)
                outcome = await submit(
                    self._host, group, CommandKind.DATA, body, timeout_s=SUBMIT_S, fence=Unfenced.COPY
                )
                if error := outcome.error or outcome.appends[0].error:
                    raise error_from_number(error, outcome.detail)


def _weight_of(notice: Notice) -> int:
    return 2 + (notice.outcome.size if notice.outcome else 0) // RECORD_BYTES
