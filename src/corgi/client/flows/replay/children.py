"""Submitting the children of a call. Their tokens follow from the parent's, so the leader stores each once."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.errors import CorgiError
from corgi.base.jobs import flows, job_results
from corgi.base.jobs.dead_letters import size_of
from corgi.base.jobs.flows import Entry, EntryKind, Parent
from corgi.base.jobs.job_headers import check_job_options
from corgi.base.limits import MIB
from corgi.base.records import RecordFields
from corgi.client.consume.delivered import Delivered
from corgi.client.core.routing import TopicRoute
from corgi.client.corgi import Corgi
from corgi.client.flows.replay.arguments import encode_fields, sorted_arguments, stored_positions
from corgi.client.flows.replay.callers import CALLERS, callers_header, callers_of
from corgi.client.flows.replay.errors import StepError
from corgi.client.flows.replay.following import following
from corgi.client.flows.replay.journal_updates import JournalUpdates
from corgi.client.flows.replay.newer_results import DeclaredResult
from corgi.client.flows.replay.submissions import Submission
from corgi.client.job_ids import JobAddress
from corgi.client.journals.journal import Journal
from corgi.client.messages import Message
from corgi.client.publish.job_options import job_headers
from corgi.client.results.submitting import route_with_results
from corgi.client.results.watch import JobWatch, Report, outlast_outage
from corgi.client.trace_context import with_current_trace
from corgi.client.transport.requests import ask_for
from corgi.client.value_types import ValueType
from corgi.wire.flow_messages import CHILDREN_PER_REQUEST, SubmitChildren, SubmitChildrenReply
from corgi.wire.messages import Metadata, MetadataReply

HELD_KEYS_MAX = 64  # of the nearest callers
Child = tuple[int, int, bytes]  # its position, its partition and its token


class Call(NamedTuple):
    """The children that a function is asked for, with encoded values.

    Attributes:
        create: Creates the function's topic.
        is_list: Whether the arguments, and not the call's name alone, identify the children.
    """

    topic: str
    jobs: Sequence[Message[bytes]]
    priority: int | None
    result: ValueType
    result_type: DeclaredResult
    create: Callable[[Corgi], Awaitable[object]]
    is_list: bool = False

    def positions_in(self, first: Entry) -> list[int]:
        """Return each job's position in the first CALL. Raises StepError if its results belong to other arguments."""
        if not (self.is_list and first.state):
            return list(range(len(self.jobs)))
        if (positions := stored_positions(self.jobs, first)) is None:
            text = f"the arguments of the call {first.name!r} differ from those that its results belong to"
            hint = "compute them in a step; after a deploy, restore their fields, and retry the dead letter"
            raise StepError.mismatch("invalid-step", text, hint)
        return positions


def first_token(job: Delivered[bytes], token: bytes) -> bytes:
    """Return the token that this job would have if no dead letter of a caller had been retried."""
    header = job.header(flows.FIRST_TOKEN)
    return token if header is None else flows.masked(header, token)


async def report_of(watch: JobWatch, child: JobAddress) -> Report:
    """Return a child's current state. An outage is waited out, so that it costs the caller no attempt."""
    return await outlast_outage(watch.shell, partial(watch.report, child, wait=False))


class Children:
    """The requests for one call in one attempt."""

    def __init__(self, updates: JournalUpdates, job: Delivered[bytes], journal: Journal, name: str, call: Call) -> None:
        self._updates = updates
        self._shell = updates.shell
        self._parent = Parent(job.topic, job.partition, journal.token)
        self._first_token = flows.token_of_life(first_token(job, journal.token), journal.life)
        self._callers = [*callers_of(job, journal.token), self._parent]
        self._own_token = journal.own_token
        self._records: dict[bytes, tuple[Message[bytes], RecordFields]] = {}  # by token, each after its argument
        self._name = name
        self._call = call
        held = (job.header(job_results.HELD_KEYS) or b"").split()
        self._held = (held if job.key is None else [*held, flows.derived_token(job.topic, job.key)])[-HELD_KEYS_MAX:]

    async def route(self, *, creates: bool) -> TopicRoute | None:
        try:
            return await route_with_results(self._shell, self._call.topic)
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
        if not creates:
            return None
        await self._call.create(self._updates.mq)
        return await route_with_results(self._shell, self._call.topic)

    def reorder(self, first: Entry | None) -> None:
        """Give the arguments the positions that they have in the first CALL, if that is stored."""
        if first is not None:
            jobs = dict(zip(self._call.positions_in(first), self._call.jobs, strict=True))
            self._call = self._call._replace(jobs=[jobs[position] for position in sorted(jobs)])

    def entry(self, route: TopicRoute, generation: int, repeated: Sequence[int] | None) -> Entry:
        """Return the CALL for the repeated positions, or for all. Raises CorgiError if a child could never run."""
        call = self._call
        positions, digest = sorted_arguments(call.jobs) if repeated is None else (repeated, "")
        check_job_options(call.topic, route.settings, call.priority, expires=False)
        first = int(self._parent.token, 16)
        places = []
        for position in positions:
            job = call.jobs[position]
            if job.key is not None and flows.derived_token(call.topic, job.key) in self._held:
                text = (
                    f"the call {self._name!r} would wait forever behind its caller, which has the key {job.key!r:.100}"
                )
                raise StepError("invalid-step", f"{text} in {call.topic}", hint="give the child another key, or none")
            token = flows.child_token(self._own_token, self._name, generation, position)
            if size_of(self._record(position, token)) + HEADER_BYTES > route.batch_bytes_max:
                text = f"an argument of the call {self._name!r} exceeds {route.batch_bytes_max} bytes"
                raise StepError("record-too-large", text)
            keyless = (first + position if job.partition < 0 else job.partition) % route.partitions
            places.append((position, keyless if job.key is None else route.keyed[job.key]))
        value = flows.encode_places(places)
        fields = encode_fields(call.jobs) if call.is_list and repeated is None else b""
        return Entry(EntryKind.CALL, self._name, value, len(call.jobs), call.topic, generation, digest, 0, fields)

    async def submit(
        self,
        route: TopicRoute,
        children: Sequence[Child],
        marks: dict[tuple[int, int], int],
        *,
        stores: bool,
        handles: bool = False,
    ) -> dict[bytes, int | None] | None:
        """Return what ``SubmitChildrenReply`` says of each token, or None if the journal or the route is outdated."""
        offsets: dict[bytes, int | None] = {}
        if not stores:  # a topic that was created again can have fewer partitions
            children = [child for child in children if child[1] < route.partitions]
        for partition, records, share in self._batches(route, children, stores=stores):
            place = route.topic, partition
            request = SubmitChildren(*place, self._parent, 0, marks.get(place, 0), stores, handles)
            group = int(route.groups[partition])
            try:
                reply = await self._ask(Submission(request, group, list(records.values()), share))
            except CorgiError as error:
                if error.code != "unknown-topic" or not await self._forget(route):
                    raise
                return None
            self._updates.marks[place] = reply.mark
            if not reply.offsets:
                return None
            offsets |= zip(records, reply.offsets, strict=True)
        self._records = {}
        return offsets

    async def _forget(self, route: TopicRoute) -> bool:
        """Look the topic up again, and return whether that has replaced or removed this route."""
        for info in (await ask_for(self._shell, Metadata((route.name,)), MetadataReply)).topics:
            self._shell.core.topic_updated(info)
        return self._shell.core.routing.topics.get(route.name) is not route

    async def _ask(self, submission: Submission) -> SubmitChildrenReply:
        """Wait through an outage. A full queue fails the attempt instead, whose backoff frees the worker."""
        ask = partial(self._updates.submissions.submit, submission)
        return await outlast_outage(self._shell, ask, unless=("topic-full", "overloaded"))

    def _batches(
        self, route: TopicRoute, children: Sequence[Child], *, stores: bool
    ) -> Iterator[tuple[int, dict[bytes, RecordFields], float]]:
        """Yield the partition of each request, its records by their tokens, and the fraction of it that they fill."""
        bytes_max = min(route.batch_bytes_max, MIB) - HEADER_BYTES
        by_partition: dict[int, list[Child]] = {}
        for child in children:
            by_partition.setdefault(child[1], []).append(child)
        for partition, some in by_partition.items():
            records: dict[bytes, RecordFields] = {}
            size = 0
            for position, _, token in some:
                key, _, _, _ = record = self._record(position, token)
                if stores and (partition >= route.partitions or (key is not None and route.keyed[key] != partition)):
                    raise StepError.mismatch(
                        "invalid-step", f"the keys of the call {self._name!r} differ from an earlier attempt's"
                    )
                own_size = size_of(record)
                if records and (size + own_size > bytes_max or len(records) == CHILDREN_PER_REQUEST):
                    yield partition, records, 1
                    records, size = {}, 0
                records[token] = record
                size += own_size
            yield partition, records, max(size / bytes_max, len(records) / CHILDREN_PER_REQUEST)

    def _record(self, position: int, token: bytes) -> RecordFields:
        job = self._call.jobs[position]
        if token not in self._records or self._records[token][0] is not job:
            self._records[token] = job, self._new_record(job, position, token)
        return self._records[token][1]

    def _new_record(self, job: Message[bytes], position: int, token: bytes) -> RecordFields:
        call = self._call
        headers = with_current_trace(job_headers(following(job.headers, call.topic), call.priority, None)) or []
        headers = [header for header in headers if header[0] not in (flows.FIRST_TOKEN, CALLERS)]
        headers.append(callers_header(self._callers, token))
        if (first := flows.child_token(self._first_token, self._name, 0, position)) != token:
            headers.append((flows.FIRST_TOKEN, flows.masked(first, token)))
        held = [(job_results.HELD_KEYS, b" ".join(self._held))] if self._held else []
        return job.key, job.value, [*headers, *held, (job_results.TOKEN, token)], int(self._shell.wall() * 1000)
