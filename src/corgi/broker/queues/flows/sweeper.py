"""Deleting the flows that can no longer run, and whose outcomes have expired.

The sweeper reads the log of the steps behind its end, by a little more than the results' retention. It deletes a head
that has not been written since, or else writes it again, which puts it at the end. So it keeps no list of flows.

Invariant: a flow is deleted only if its job is settled, and no unresolved dead letter has it. A retry records its copy
in the head before it resolves the letter, and a job that dies again adds a letter.
"""

from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from corgi.base.ids import Offset
from corgi.base.jobs import dead_letters
from corgi.base.jobs.job_results import ending_key, offset_in, token_of
from corgi.base.support.offset_ranges import Ranges, contains
from corgi.base.topics import letter_topics, part_names
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.key_index.newest import NewestMessages
from corgi.broker.queues.flows import records
from corgi.broker.queues.flows.journals import ROUND_WEIGHT, Journals, Round
from corgi.broker.queues.flows.name_holders import NameHolders
from corgi.broker.queues.flows.notices import Reports
from corgi.broker.queues.flows.records import Head
from corgi.broker.service.end_notices import results_beside
from corgi.broker.service.host import ServiceHost, log_in
from corgi.core.state.consumers.cursors import CursorKey
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.ending_ranges import Reason
from corgi.wire.outcome_messages import JobQuery

AGE_FACTOR = 1.25  # of the results' retention, so that the outcome of a short flow has expired at its first visit
AGE_MS_MIN = 10_000
PAUSE_S = (0.5, 10.0)  # the limits for a quarter of that retention
HEADS_MAX = 200  # in one portion
RECORDS_MAX = 5_000
_NEVER_DEAD = (Reason.RESULT, Reason.NO_RESULT, Reason.CANCELLED, Reason.PURGED, Reason.FILTERED)


class _Letters(NamedTuple):
    """The dead letters of the partition's ``results_group``."""

    log: PartitionLog
    end: int
    unresolved: Ranges


class Sweeper:
    def __init__(
        self, host: ServiceHost, newest: NewestMessages, reports: Reports, journals: Journals, holders: NameHolders
    ) -> None:
        self._holders = holders
        self._host = host
        self._newest = newest
        self._reports = reports
        self._journals = journals
        self._part = journals.part
        self._group = host.groups[journals.part.group]
        self._read_to = journals.cursors.swept

    async def sweep(self) -> float:
        """Visit the next heads that are old enough, and return how long to pause. Raises CorgiError."""
        results = results_beside(self._host, self._part.group, self._part.log)
        if results is None or results.settings.retention_ms == UNLIMITED:
            return PAUSE_S[1]
        keep_ms = results.settings.retention_ms
        found, end = await self._old_heads(self._host.timekeeper.deletion_ms() - max(keep_ms * AGE_FACTOR, AGE_MS_MIN))
        if end == self._read_to:
            return min(max(keep_ms / 4000, PAUSE_S[0]), PAUSE_S[1])
        current = await self._journals.heads(found)
        heads = {token: head for token, head in found.items() if head == current[token] and not head.patch}
        if names := {key: heads.pop(key) for key, head in list(heads.items()) if head.holder or head.reservation}:
            await self._holders.sweep(self._journals, names)
        if heads:
            await self._visit(heads, results, end)
        self._read_to = end
        return 0.0

    async def _old_heads(self, before_ms: float) -> tuple[dict[bytes, Head], int]:
        log, reader = self._journals.log, self._journals.reader(self._journals.log)
        heads: dict[bytes, Head] = {}
        offset, count = self._read_to, 0
        while offset < self._journals.cursors.applied and len(heads) < HEADS_MAX and count < RECORDS_MAX:
            index = log.find(Offset(max(offset, log.start)))
            if index >= log.count or log.entry(index).max_timestamp > before_ms:
                break
            batch, offset = await reader.batch_from(Offset(offset))
            count += len(batch) + 1
            for key, value, _, _ in batch.values():
                if key is not None and records.is_head_key(key) and (head := records.decoded(records.HEAD, value)):
                    heads[key] = head
        return heads, offset

    async def _visit(self, heads: dict[bytes, Head], results: PartitionLog, end: int) -> None:
        seen = {token: await self._with_offset(token, head) for token, head in heads.items()}
        over = [token for token, head in seen.items() if self._has_ended(head)]
        keys = [key for token in over for key in (token, ending_key(token))]
        stored = await self._newest.present(self._part.group, results, keys)
        over = [token for at, token in enumerate(over) if not any(stored[2 * at : 2 * at + 2])]
        mortal = {token for token in over if self._may_be_dead(seen[token])}
        letters = self._letters() if mortal else None
        if letters is not None:
            seen |= await self._with_letters({token: seen[token] for token in sorted(mortal)}, letters)

        def edit(round_: Round, tokens: list[bytes]) -> None:
            for token in tokens:
                head, is_over = seen[token], token in over and self._has_ended(seen[token])
                if round_.heads[token] != heads[token]:
                    continue
                if is_over and (token not in mortal or self._has_no_letter(head, letters)):
                    _delete(round_, token, head)
                    round_.cursors = replace(round_.cursors, swept=max(end, round_.cursors.swept))
                else:
                    round_.put(token, head)

        portion: list[bytes] = []
        weight = 0
        for at, token in enumerate(heads, 1):
            portion.append(token)
            weight += min(max(heads[token].count, heads[token].longest), ROUND_WEIGHT) if token in over else 0
            if weight >= ROUND_WEIGHT or at == len(heads):
                await self._journals.change(portion, partial(edit, tokens=portion), weight)
                portion, weight = [], 0

    async def _with_offset(self, token: bytes, head: Head) -> Head:
        """Follow a job that was delayed when a value was sent to it, and has taken no step since."""
        if not head.timer:
            return head
        for report in await self._reports(self._part, [JobQuery(token, -1, head.timer, head.due_ms)]):
            offset = report.offset if report.query is None else report.query.offset
            if offset >= 0 or report.query is None:
                return replace(head, offset=offset, timer=b"")
        return head

    def _has_ended(self, head: Head) -> bool:
        if head.timer or head.watched is not None:
            return False
        log = self._part.log
        return not 0 <= head.offset < log.end or self._group.machine.ending_of(log, head.offset) is not None

    def _may_be_dead(self, head: Head) -> bool:
        log = self._part.log
        return 0 <= head.offset < log.end and self._group.machine.ending_of(log, head.offset) not in _NEVER_DEAD

    def _has_no_letter(self, head: Head, letters: _Letters | None) -> bool:
        """Return whether it is certain that no letter can continue the job, given the letters that were searched."""
        now = self._letters()
        if now is None or letters is None:
            return now is letters and not self._has_letters_elsewhere()
        return now.end == letters.end and not contains(letters.unresolved, head.letter)

    def _has_letters_elsewhere(self) -> bool:
        """An operator may have put them into a topic that this Paxos group does not store. Their flows then stay."""
        return (
            bool(self._part.log.settings.redrive_topic) or self._host.meta.topics.get(self._letter_topic()) is not None
        )

    def _letter_topic(self) -> str:
        source = self._host.meta.topics.by_id.get(self._part.log.topic)
        return "" if source is None else part_names.dead_topic(source.name, source.settings.results_group)

    def _letters(self) -> _Letters | None:
        jobs, topic = self._part.log, self._host.meta.topics.get(self._letter_topic())
        if topic is None or topic.settings.queues or jobs.settings.redrive_topic:
            return None
        log = log_in(self._group, topic.topic, jobs.partition % topic.partitions)
        if log is None:
            return None
        first = CursorKey(part_names.bookkeeper(jobs.settings.results_group), log.topic, log.partition, 0)
        cursors = self._group.machine.cursors
        slices = range(letter_topics.slices_in_use(cursors.get(first).metadata))
        in_use = [cursors.get(first._replace(slice=number)) for number in slices]
        return _Letters(log, log.end, letter_topics.unresolved(log.start, log.end, in_use))

    async def _with_letters(self, heads: dict[bytes, Head], letters: _Letters) -> dict[bytes, Head]:
        """Return the heads for which this has found an unresolved letter. A job without a token has only an offset."""
        wanted = {token: head for token, head in heads.items() if not contains(letters.unresolved, head.letter)}
        by_offset = {head.offset: token for token, head in wanted.items()}
        reader = self._journals.reader(letters.log)
        found: dict[bytes, Head] = {}
        for offset, end in letters.unresolved:
            while offset < end and len(found) < len(wanted):
                batch, after = await reader.batch_from(Offset(offset))
                for at, (_, _, headers, _) in batch.items():
                    token = token_of(headers) or by_offset.get(offset_in(dict(headers).get(dead_letters.OFFSET), -1))
                    if at < end and token is not None and token in wanted:
                        found[token] = replace(wanted[token], letter=at)
                offset = after
        return found


def _delete(round_: Round, token: bytes, head: Head) -> None:
    """Delete a flow. Of a long one this deletes the last entries, and the rest at the next visits."""
    count = max(head.count, head.longest)
    left = max(count - 5 * ROUND_WEIGHT, 0)
    for number in range(left, count):
        round_.store(records.entry_key(token, number), None)
    round_.put(token, replace(head, count=min(head.count, left), longest=min(head.longest, left)) if left else None)
