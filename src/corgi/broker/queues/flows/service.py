"""The service that answers the requests about flows, and runs a ``FlowLeader`` for each partition that has steps."""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from functools import partial
from typing import override

from msgspec.structs import replace

from corgi.base.auth.access import Operation
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.jobs import flows
from corgi.base.jobs.flows import EntryKind, Parent
from corgi.base.jobs.job_results import WITHHELD, source_of, token_of
from corgi.base.ports import ClientSession
from corgi.base.records import RecordFields, encode_batch, read_batch
from corgi.base.topics.part_names import is_steps_name, source_of_steps
from corgi.broker.access.check import Check
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import awaits_jobs, manages
from corgi.broker.queues.flows import edits, sleeps, values
from corgi.broker.queues.flows.journals import RECORD_BYTES, Journals, Round
from corgi.broker.queues.flows.leader import RETRY_S, FlowLeader, Tools
from corgi.broker.queues.flows.outlines import Outlines
from corgi.broker.queues.flows.records import Head
from corgi.broker.queues.flows.replies import Reply, state_of
from corgi.broker.queues.flows.sagas import SagaGate, cancel_open_sagas
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.steering.cancellation import job_over
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, log_in
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import check_capacity, check_plain_batch, check_writable
from corgi.broker.service.waits import Deadline, failure_of
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire import flow_messages as f
from corgi.wire.outcome_messages import JobQuery

START_S = 3.0  # for which a request waits while the partition's flows are being loaded
Key = tuple[TopicId, int]


def runs_jobs(check: Check, name: str) -> None:
    check.topic(Operation.READ, name)
    if (topic := check.topics.get(name)) is not None:
        check.group(Operation.READ, topic.settings.results_group)


def _may_update(check: Check, message: f.UpdateFlows, _: memoryview) -> None:
    """Require a worker's rights. A cancellation later writes to the topics of its calls, so they need Write."""
    check.topic_id(Operation.READ, message.topic)
    if (topic := check.topics.by_id.get(message.topic)) is not None:
        runs_jobs(check, topic.name)
    for name in sorted({one.text for flow in message.flows for one in flow.entries if one.kind == EntryKind.CALL}):
        check.topic(Operation.WRITE, name)


def _may_submit(check: Check, message: f.SubmitChildren, _: memoryview) -> None:
    check.manages(message.topic)
    runs_jobs(check, message.parent.topic)


class Flows(Service):
    """See the module."""

    def __init__(self, tools: Tools, router: PartitionRouter, read: ReadValue) -> None:
        self._tools = tools
        self._host = tools.host
        self._router = router
        self._read = read
        self._running: set[Key] = set()
        self._loaded: dict[Key, Future[None]] = {}  # for the requests that wait for a leader
        self._starting: dict[Key, float] = {}  # with the time at which to load its flows
        self._leaders: dict[GroupId, dict[Key, FlowLeader]] = {}
        self._sagas = SagaGate()
        self._outlines = Outlines()
        tools.led.when_ended.append(self._ended)
        tools.endings.sparing = self.sparing

    # Requests

    @handles(f.UpdateFlows, permission=_may_update, messaging=True)
    async def update(self, client: ClientSession, message: f.UpdateFlows) -> f.UpdateFlowsReply:
        async with self._tools.led.leading(message.topic, message.partition) as part:
            journals = (await self._leader_of(part)).journals
            reply = Reply(journals, self._outlines)
            if message.wait_ms:
                deadline = Deadline(self._host, message.wait_ms / 1000)
                states = await reply.after_news(message.flows, self._tools.sleeps, deadline)
                return f.UpdateFlowsReply(OK, "", states, self._host.wall_ms())
            self._sagas.check(part, message.flows)

            def edit(round_: Round) -> tuple[int, list[Head | CorgiError]]:
                settled, first, end = journals.settled(), part.log.start, part.log.end
                tries, heads = settled.tries or (), list[Head | CorgiError]()
                for flow in message.flows:
                    if first <= flow.offset < end and not settled.has(flow.offset):
                        is_postponed = flow.offset in tries and journals.is_postponed(flow.offset)
                        heads.append(edits.update(round_, flow, is_postponed=is_postponed))
                    else:
                        heads.append(job_over(flow.offset))
                return round_.now_ms, heads

            weight = sum([1 + one.size // RECORD_BYTES for flow in message.flows for one in flow.entries])
            tokens = [*[flow.token for flow in message.flows], *edits.patches_in(message.flows)]
            now_ms, heads = await journals.change(tokens, edit, weight)
            states = await reply.after_round(message.flows, heads, now_ms)
        return f.UpdateFlowsReply(OK, "", states, self._host.wall_ms())

    @handles(f.SubmitChildren, permission=_may_submit, messaging=True)
    async def submit_children(
        self, client: ClientSession, message: f.SubmitChildren, payload: memoryview
    ) -> f.SubmitChildrenReply:
        """A child's head shows that it was submitted, until the sweeper deletes it. Then the parent has its outcome:

        1. An attempt of the parent gets a mark, reads its journal without the outcome, and stalls.
        2. The outcome is delivered, which writes the child's head after the mark.
        3. The sweeper deletes that head, which moves its cursor past the mark.
        4. The attempt's request is refused, and it reads the journal again.
        """
        jobs = self._children_in(message, payload)
        parents: dict[bytes, Parent] = dict(zip(jobs, message.parents or [message.parent] * len(jobs), strict=True))
        async with self._tools.led.leading(message.topic, message.partition) as part:
            journals = (await self._leader_of(part)).journals

            def edit(round_: Round) -> tuple[Round, int, dict[bytes, int | None]] | None:
                if message.handles:
                    for token in jobs:
                        edits.handle_child(round_, token, parents[token], part.log.end)
                elif round_.cursors.swept > message.mark:
                    return None
                heads = {token: round_.heads[token] for token in jobs}
                if new := [token for token, head in heads.items() if head is None and message.stores]:
                    round_.children[len(round_.jobs)] = new
                    round_.jobs.append(encode_batch([jobs[token] for token in new]))
                for token in new:
                    edits.link_child(round_, token, parents[token], part.log.end)
                # A head without a parent is that of a cancellation. The parent takes the child as deleted.
                known = {token: head.offset if head and head.parent else None for token, head in heads.items()}
                return round_, len(round_.jobs) - 1, {token: at for token, at in known.items() if token not in new}

            mark = journals.log.end
            outcome = await journals.change(jobs, edit, len(jobs) + len(payload) // RECORD_BYTES)
        if outcome is None:
            return f.SubmitChildrenReply(OK, "", (), mark)
        round_, batch, known = outcome
        new = [token for token in jobs if token not in known]
        offsets = known | {token: round_.job_offsets[batch] + at for at, token in enumerate(new)}
        return f.SubmitChildrenReply(OK, "", tuple([offsets[token] for token in jobs]), mark)

    def _children_in(self, message: f.SubmitChildren, payload: memoryview) -> dict[bytes, RecordFields]:
        route = self._router.to_publish(message.topic, message.partition)
        if check_plain_batch(payload).record_count > f.CHILDREN_PER_REQUEST:
            raise CorgiError("invalid-argument", f"a request can have at most {f.CHILDREN_PER_REQUEST} children")
        records = check_writable(route, payload) or read_batch(payload, checked=True)
        if message.stores:
            check_capacity(route, payload)
        jobs: dict[bytes, RecordFields] = {
            token_of(one.headers) or b"": (one.key, one.value, one.headers, one.timestamp) for one in records
        }
        if b"" in jobs or len(jobs) != len(records):
            raise CorgiError("invalid-argument", "each child needs a token of its own")
        if message.parents and len(message.parents) != len(jobs):
            raise CorgiError("invalid-argument", f"there are {len(message.parents)} parents for {len(jobs)} children")
        return jobs

    @handles(f.SendValue, permission=manages, messaging=True)
    async def send_value(self, client: ClientSession, message: f.SendValue) -> f.SendValueReply:
        async with self._tools.led.leading(message.topic, message.partition) as part:
            await self._tools.led.barrier(part)
            if message.job.token == WITHHELD:
                named = await self._tools.holders.behind(part, self.stored_journals(part), message.job)
                if named is None:
                    return f.SendValueReply(OK, has_ended=True)
                message = replace(message, job=named)
            reports = await self._tools.reports(part, [message.job])
            job = reports[0].query if reports else None
            if reports and reports[0].state == "dead":  # the retry of its letter may need the value
                job = JobQuery(message.job.token, Offset(reports[0].offset))
            elif job is None:  # a repeated request may find that its value has let the job finish
                return f.SendValueReply(OK, "", await self._was_sent(part, message), has_ended=True)
            elif job.offset < 0 and not job.timer:
                raise CorgiError("unknown-job")
            journals = (await self._leader_of(part)).journals
            edit = partial(edits.send, job=job, entry=message.entry, jobs_end=part.log.end)
            counts = await journals.change([job.token], edit, 1 + message.entry.size // RECORD_BYTES)
        if isinstance(counts, CorgiError):
            raise counts
        return f.SendValueReply(OK, "", counts, has_ended=reports[0].state == "dead")

    async def _was_sent(self, part: Partition, message: f.SendValue) -> bool:
        if not self.has_steps(part.log.topic):
            return False
        heads = await (await self._leader_of(part)).journals.heads([message.job.token])
        head = heads[message.job.token]
        return head is not None and values.has_value(head, message.entry)

    @handles(f.ReadFlow, permission=awaits_jobs, messaging=True)
    async def read_flow(self, client: ClientSession, message: f.ReadFlow) -> f.ReadFlowReply:
        """Read without the leader's memory, so that this also works in a standby and in a frozen topic."""
        async with self._tools.led.leading(message.topic, message.partition) as part:
            if message.wait_ms:
                await self._await_entry(part, message)
            await self._tools.led.barrier(part)
            log = self._steps_log(part)
            if log is None:
                return f.ReadFlowReply(OK)
            leader = self._leaders.get(part.group, {}).get((message.topic, message.partition))
            is_busy = leader is None or leader.is_busy
            journals = Journals(self._host, self._tools.newest, self._read, part, log)
            head = (await journals.heads([message.token]))[message.token]
            if head is None:
                return f.ReadFlowReply(OK, is_busy=is_busy)
            entries = await self._outlines.read(journals, message.token, head, message.first)
            state = state_of(head, message.first, entries)
            tries = self._tools.led.settled(part, part.log.settings.results_group).tries
            now_ms = self._host.elapsed_ms(part.group)
            is_postponed = head.offset in tries and tries[head.offset].state_at(now_ms) == "waiting"
            is_staying = leader is not None and leader.journals.readers.is_idle(message.token)
            return f.ReadFlowReply(OK, "", state, is_postponed or is_staying, is_busy)

    async def _await_entry(self, part: Partition, message: f.ReadFlow) -> None:
        leader = self._leaders.get(part.group, {}).get((message.topic, message.partition))
        if leader is not None:
            with leader.journals.readers.awaiting([message.token], is_idle=message.is_idle) as reader:
                head = (await leader.journals.heads([message.token]))[message.token]
                if head is None or head.count <= message.first:
                    await self._tools.sleeps.at_most(reader.changed, message.wait_ms / 1000)

    # For other services

    def has_steps(self, topic: TopicId) -> bool:
        source = self._host.meta.topics.by_id.get(topic)
        return source is not None and self._tools.topics.existing(source) is not None

    async def journals_of(self, part: Partition) -> Journals:
        """Return the writer of a partition's heads. Raises CorgiError."""
        return (await self._leader_of(part)).journals

    def stored_journals(self, part: Partition) -> Journals | None:
        """Return a reader of a partition's heads, if it has steps."""
        log = self._steps_log(part)
        return None if log is None else Journals(self._host, self._tools.newest, self._read, part, log)

    async def flows_among(self, part: Partition, offsets: Collection[Offset]) -> set[Offset]:
        """Return the jobs that have stored a step. Raises CorgiError."""
        return set(await self._heads_at(part, offsets))

    async def is_asleep(self, part: Partition, offset: Offset) -> bool:
        """Return whether a postponed job would only wait again if it ran now. Raises CorgiError."""
        found = (await self._heads_at(part, [offset])).get(offset)
        return found is not None and await sleeps.is_asleep(await self.journals_of(part), *found, self._host.wall_ms())

    async def _heads_at(self, part: Partition, offsets: Collection[Offset]) -> dict[Offset, tuple[bytes, Head]]:
        if not (offsets and self.has_steps(part.log.topic)):
            return {}
        journals = await self.journals_of(part)
        messages = await self._tools.lookup.find(part.group, part.log, offsets)
        source = self._host.meta.topics.by_id.get(part.log.topic)
        place = "" if source is None else source.name, part.log.partition
        tokens = {
            at: token_of(one.headers) or flows.token_of_published(*place, at, one.key, one.value, one.headers)
            for at, one in messages.items()
        }
        heads = await journals.heads(list(tokens.values()))
        return {at: (token, head) for at, token in tokens.items() if (head := heads[token]) and head.count}

    async def continued(self, part: Partition, token: bytes, offset: Offset) -> None:
        """Note that the copy of a dead letter continues a job. Raises CorgiError."""
        if self.has_steps(part.log.topic):
            journals = (await self._leader_of(part)).journals

            def edit(round_: Round) -> None:
                if (head := round_.heads[token]) is not None and head.offset < offset:
                    edits.run_at(round_, token, offset)

            await journals.change([token], edit)

    @asynccontextmanager
    async def sparing(self, part: Partition, offsets: Collection[Offset], by: str) -> AsyncIterator[set[Offset]]:
        """Implement ``endings.Sparing``. Raises CorgiError."""
        with self._sagas.cancelling(part, offsets):
            if self.has_steps(part.log.topic):
                yield await cancel_open_sagas((await self._leader_of(part)).journals, offsets, by)
            else:
                yield set()

    def hold_results(self, group: PaxosGroup, log: PartitionLog, start: Offset) -> Offset:
        """Lower the new start of a results topic, so that it keeps the results that have not reached their parents."""
        topics = self._host.meta.topics
        topic = topics.by_id.get(log.topic) if start > log.start else None
        source = None if topic is None else topics.get(source_of(topic.name, topic.config))
        if source is None or not self._is_due(source, log.partition):
            return start
        leader = self._leaders.get(group.id, {}).get((source.topic, log.partition))
        needed = log.start if leader is None else leader.finisher.results_needed_from
        return start if needed is None else Offset(max(min(start, needed), log.start))

    # The leaders

    @override
    def values_applied(self, group: PaxosGroup) -> None:
        if group.id in self._leaders:
            for leader in list(self._leaders[group.id].values()):
                leader.changed()

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        self.values_applied(group)
        if group.replica.leading:
            self.topics_changed([name for name in self._host.meta.topics.by_name if is_steps_name(name)])

    @override
    def topics_changed(self, names: Collection[str]) -> None:
        topics = self._host.meta.topics
        for source in filter(None, map(topics.get, sorted(set(map(source_of_steps, names))))):
            for partition in range(source.partitions) if self._tools.topics.existing(source) else ():
                if self._is_due(source, partition):
                    self._start((source.topic, partition))

    @override
    def restart(self) -> None:
        self.topics_changed(self._host.meta.topics.by_name)

    def _is_due(self, source: Topic, partition: int) -> bool:
        """Return whether this node has to lead the flows of a partition. Those of a copy belong to another cluster."""
        group = self._host.groups[source.group_of(partition)]
        if self._host.stopping or not group.replica.leading or group.is_gated:
            return False
        steps = self._tools.topics.existing(source)
        return steps is not None and not any(
            one.settings.is_following or one.settings.is_frozen for one in (source, steps)
        )

    def _steps_log(self, part: Partition) -> PartitionLog | None:
        source = self._host.meta.topics.by_id.get(part.log.topic)
        steps = None if source is None else self._tools.topics.existing(source)
        return None if steps is None else log_in(self._host.groups[part.group], steps.topic, part.log.partition)

    async def _leader_of(self, part: Partition) -> FlowLeader:
        key = part.log.topic, part.log.partition
        if key not in self._leaders.get(part.group, ()):
            source = self._host.meta.topics.by_id.get(part.log.topic)
            if source is None:
                raise CorgiError("unsettled", "this node does not know the topic yet")
            for topic in (source, await self._tools.topics.created(source)):
                if topic.settings.is_following or topic.settings.is_frozen:
                    raise CorgiError("topic-mirrored" if topic.settings.is_following else "topic-frozen")
        if key not in self._leaders.get(part.group, ()):  # the creation of the topic may have started the leader
            loaded: Future[None] = Future()
            self._loaded.setdefault(key, Future()).when_done(lambda _: loaded.finish())
            self._start(key)
            await self._tools.sleeps.at_most(loaded, START_S)
        leader = self._leaders.get(part.group, {}).get(key)
        if leader is None or leader.journals.part is not part:
            raise CorgiError("unsettled", "the leader is still reading the steps of this partition")
        return leader

    def _led_here(self, topic: TopicId, partition: int) -> Journals | None:
        leaders = [leaders[topic, partition] for leaders in self._leaders.values() if (topic, partition) in leaders]
        return next((leader.journals for leader in leaders if leader.journals.refusal() is None), None)

    def _start(self, key: Key, delay_s: float = 0.0) -> None:
        if key not in self._running:
            self._starting.setdefault(key, self._host.clock.now() + delay_s)
            self.wake()

    @override
    def next_deadline(self) -> float | None:
        return min(self._starting.values()) if self._starting else None

    @override
    def advance(self, now: float) -> None:
        if not self._starting:
            return
        for key in [key for key, at in self._starting.items() if at <= now]:
            del self._starting[key]
            topic, partition = key
            if (source := self._host.meta.topics.by_id.get(topic)) is not None and self._is_due(source, partition):
                self._host.driver.spawn(self._run(key))
            else:
                self._loaded.pop(key, Future()).finish()

    def _ended(self, part: Partition, *_: object) -> None:
        if (leader := self._leaders.get(part.group, {}).get((part.log.topic, part.log.partition))) is not None:
            leader.changed()

    async def _run(self, key: Key) -> None:
        self._running.add(key)
        try:
            await failure_of(self._lead(key))
        finally:
            self._running.remove(key)
            self._start(key, RETRY_S)

    async def _lead(self, key: Key) -> None:
        async with self._tools.led.leading(*key) as part:
            await self._tools.led.barrier(part)
            log = self._steps_log(part)
            if log is None or not self._host.groups[part.group].has_every_write:
                return
            journals = Journals(self._host, self._tools.newest, self._read, part, log)
            with self._host.driver.only_while(journals.refusal):
                await journals.load()
                leader = self._leaders.setdefault(part.group, {})[key] = FlowLeader(
                    self._tools, journals, self._led_here
                )
                try:
                    self._loaded.pop(key, Future()).finish()
                    await leader.run()
                finally:
                    leaders = self._leaders[part.group]
                    del leaders[key]
                    if not leaders:
                        del self._leaders[part.group]
                    error = CorgiError("unsettled", "the steps of this partition are being read again")
                    self._host.later(partial(leader.end, error))
