"""The client side of transactions that span several Paxos groups.

The batches and checkpoints are sent in one request. If they do not fit, or that fails, there are three steps: open
(which stages the checkpoints), append the batches, and commit. A failure before the commit request means that the
transaction never commits. After a failure during it, the outcome is unknown until ``fence`` has ended everything that
the producer began.

Invariant: a producer serves one transaction at a time, and its sequence numbers count what was stored in its epoch.
It forgets those of a deleted topic, and begins a new epoch before it writes where it may have forgotten one.
"""

import asyncio
from collections.abc import Collection, Coroutine, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from corgi.base.auth.tokens import generated_name_prefix
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, TopicId
from corgi.base.limits import COMMAND_BYTES_MAX
from corgi.base.records import restamped
from corgi.base.topics.full_topics import is_needed_to_shrink
from corgi.client.core.batch import SEQUENCE_MAX
from corgi.client.core.routing import NO_NODE
from corgi.client.transport.requests import ask, ask_for, error_in
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import bookkeeping
from corgi.wire import messages as m
from corgi.wire import transaction_messages as t
from corgi.wire.transaction_bounds import BATCHES_MAX

ACKS_QUORUM = 2
NAMES_TRIED = 10_000  # with 1,024 Paxos groups, about one name in a thousand hashes to a given group
_ENDED_CODES = ("transaction-aborted", "transaction-ended")
RENEW_NAME_S = 3600.0  # a producer's name is renewed before its next transaction once this has passed, or sooner
PartitionKey = tuple[TopicId, int]
Stored = tuple[int, int]  # offset, time in ms
_TransactionId = tuple[str, int, int, int]  # a transaction: name, producer id, epoch, number


class Part(NamedTuple):
    """A batch of ``records`` records that has no producer ID yet, and its destination."""

    topic: TopicId
    partition: int
    group: int
    records: int
    batch: bytes

    @property
    def place(self) -> PartitionKey:
        return self.topic, self.partition


class Identity:
    """A producer and its sequence numbers. An ``id`` of -1 means that it must be initialised."""

    def __init__(self, name: str = "") -> None:
        self.name = name  # the transactional name, or "" for single-command transactions only
        self.lock = asyncio.Lock()
        self.coordinator = NO_NODE  # the node that coordinates a pooled producer's transactions
        self.fenced = False  # another client took the name; initialising again would fence that client
        self.maybe_fenced: _TransactionId | None = None  # a refused transaction that may have been fenced
        self.history = ""  # in which it was initialised; another one may give its id and epoch to someone else
        self.renewed_at = 0.0  # when its name was last taken or renewed
        self.renew_after_s = RENEW_NAME_S  # at most half of the name's expiry
        self.id = -1
        self.epoch = -1
        self.number = 0
        self.sequences: dict[PartitionKey, int] = {}
        self._forgotten_topic = -1  # no sequence number of a later topic was forgotten in this epoch

    def begin(self, producer_id: int, epoch: int, number: int = 0) -> None:
        self.id, self.epoch, self.number = producer_id, epoch, number
        self.sequences = {}
        self._forgotten_topic = -1

    def forget_topic(self, topic: TopicId) -> None:
        for place in [place for place in self.sequences if place[0] == topic]:
            del self.sequences[place]
            self._forgotten_topic = max(self._forgotten_topic, topic)

    def may_have_forgotten(self, place: PartitionKey) -> bool:
        """Return whether the next sequence number for a partition is unknown."""
        topic, _ = place
        return topic <= self._forgotten_topic and place not in self.sequences

    def stamp(self, part: Part, *, transactional: bool) -> bytes:
        """Return the batch with this producer's ID and its next sequence number for the partition."""
        if self.may_have_forgotten(part.place):
            raise CorgiError("unknown-topic", "a topic of the transaction was deleted")
        first = self.sequences.get(part.place, 0)
        return bytes(restamped(part.batch, self.id, self.epoch, first, transactional=transactional))

    def sent(self, part: Part) -> None:
        if not self.may_have_forgotten(part.place):
            self.sequences[part.place] = (self.sequences.get(part.place, 0) + part.records) & SEQUENCE_MAX


class OwnProducers:
    """A pool of transactional producers with generated, unique names.

    A name determines the Paxos group that stores its record. The pool picks a name whose group the transaction touches
    anyway, and if possible one that its coordinator leads. A producer keeps its coordinator, because that node is the
    first to know that the previous transaction has ended.
    """

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._free: dict[tuple[NodeId, int], list[Identity]] = {}  # by coordinator and home Paxos group

    def take(self, groups: Iterable[int]) -> Identity:
        """Return a producer for a transaction in these Paxos groups."""
        routing = self._shell.core.routing
        touched = sorted(group for group in groups if group < routing.homes) or list(range(routing.homes))
        coordinator, home = routing.coordinator(touched), routing.home
        for group in touched:
            if free := self._free.get((coordinator, group)):
                return free.pop()
        touched = [group for group in touched if routing.preferred(group) == coordinator] or touched
        user = self._shell.core.credentials.user
        base = (generated_name_prefix(user) if user else "sdk-") + self._shell.token()
        names = (f"{base}-{number}" for number in range(NAMES_TRIED))
        identity = Identity(next((name for name in names if home(name) in touched), base))
        identity.coordinator = coordinator
        return identity

    def give_back(self, identity: Identity) -> None:
        home = self._shell.core.routing.home(identity.name)
        self._free.setdefault((identity.coordinator, home), []).append(identity)


class TwoPhases:
    """Runs two-phase transactions. Methods raise CorgiError, and ``timeout_s`` limits each step."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    async def carry_out(
        self,
        identity: Identity,
        parts: Sequence[Part],
        checkpoints: Sequence[t.Checkpoint],
        groups: Iterable[int],
        *,
        life_s: float,
        timeout_s: float,
        acknowledgements: tuple[t.Acknowledgement, ...] = (),
    ) -> list[Stored]:
        """Commit a transaction that touches ``groups``, and return where each batch was stored.

        If this raises, the transaction may have committed, unless the error is "transaction-aborted" or ``identity.id``
        is -1.
        """
        groups = tuple(groups)
        places = [part.place for part in parts]
        await self.begin(identity, groups, places)
        stored = await self._in_one_request(identity, parts, checkpoints, groups, life_s, timeout_s, acknowledgements)
        if stored is None:
            await self.begin(identity, places=places)
            try:
                stored = await self.store(
                    identity, parts, checkpoints, life_s=life_s, timeout_s=timeout_s, acknowledgements=acknowledgements
                )
            except BaseException:
                identity.id = -1
                raise
            await self.commit(identity, timeout_s=timeout_s)
        return stored

    async def _in_one_request(
        self,
        identity: Identity,
        parts: Sequence[Part],
        checkpoints: Sequence[t.Checkpoint],
        groups: tuple[int, ...],
        life_s: float,
        timeout_s: float,
        acknowledgements: tuple[t.Acknowledgement, ...],
    ) -> list[Stored] | None:
        """Commit in one request. Return None if nothing happened and the separate steps may be tried."""
        places = {part.place for part in parts}
        if len(places) < len(parts) or len(parts) > BATCHES_MAX:
            return None
        bodies = [identity.stamp(part, transactional=True) for part in parts]
        batches = tuple([(*part.place, len(body)) for part, body in zip(parts, bodies, strict=True)])
        times_ms = int(life_s * 1000), int(timeout_s * 1000)
        message = t.Transact(*self._next(identity), batches, tuple(checkpoints), *times_ms, acknowledgements)

        def judge(answer: m.WireMessage) -> CorgiError | None:
            error = error_in(answer)
            aborted = isinstance(answer, t.TransactReply) and answer.aborted
            return error if error is not None and error.retryable and not aborted else None

        home = self._shell.core.routing.home(identity.name)
        expires_at = self._shell.loop.time() + life_s
        answer, _ = await ask(
            self._shell, message, group=home, beside=groups, judge=judge, timeout_s=timeout_s, payload=bodies
        )
        if not isinstance(answer, t.TransactReply):
            raise CorgiError("malformed-frame", f"unexpected reply {type(answer).__name__}")
        refused = error_in(answer)
        if refused is None:
            identity.number += 1
            for part in parts:
                identity.sent(part)
            return list(answer.stored)
        if answer.aborted:
            identity.id = -1
            early = refused.code == "transaction-aborted" and self._shell.loop.time() < expires_at
            if refused.retryable or early:  # in separate steps, each part can be retried
                return None
        raise refused

    async def begin(
        self, identity: Identity, groups: tuple[int, ...] = (), places: Sequence[PartitionKey] = ()
    ) -> None:
        """Prepare the producer to write to ``places``, and initialise it if necessary. Raises "transaction-fenced".

        The request goes to the coordinator of the next transaction, which touches ``groups``, so that it knows the
        producer.
        """
        if identity.fenced:
            raise CorgiError("transaction-fenced")
        if self._is_outdated(identity):
            identity.id, identity.maybe_fenced = -1, None
        if identity.id >= 0 and any(map(identity.may_have_forgotten, places)):
            identity.maybe_fenced = self._next(identity) if identity.name else None
            identity.id = -1
        renew_at = identity.renewed_at + identity.renew_after_s
        if identity.id >= 0 and identity.name and self._shell.loop.time() > renew_at:
            await self._renew_name(identity)
        if identity.id < 0:
            await self._initialise(identity, groups)
        for topic, partition in places:
            if self._shell.core.routing.add_writer(topic, identity):
                identity.sequences.setdefault((topic, partition), 0)

    async def _renew_name(self, identity: Identity) -> None:
        """Keep the name from expiring, with an empty transaction. If it has expired, the producer must take it again.

        A transaction in one command does not write the name's record. Without this, the name could expire while it is
        in use, and the next client to take it would not fence this one.
        """
        transaction = self._next(identity)
        try:
            with bookkeeping():
                await self._request_from_home(
                    identity.name, t.OpenTransaction(*transaction, ()), t.OpenTransactionReply
                )
                ending = t.EndTransaction(*transaction, False)
                await self._request_from_home(identity.name, ending, t.EndTransactionReply)
        except CorgiError as error:
            identity.id = -1
            if error.code == "unknown-transaction":
                return
            identity.maybe_fenced = transaction  # so that a failure here cannot displace a successor
            raise
        identity.number += 1
        identity.renewed_at = self._shell.loop.time()

    async def _initialise(self, identity: Identity, groups: tuple[int, ...]) -> None:
        if identity.maybe_fenced is not None:
            refused = await self._abort(identity.maybe_fenced)
            if refused is not None and refused.code not in (*_ENDED_CODES, "unknown-transaction"):
                raise refused
            identity.maybe_fenced = None
        if identity.name:
            initialised = await self._request_from_home(
                identity.name,
                t.InitTransactions(identity.name, client=self._shell.core.name),
                t.InitTransactionsReply,
                beside=groups,
            )
            identity.begin(initialised.producer_id, initialised.producer_epoch, initialised.number)
            if initialised.expiry_ms:
                identity.renew_after_s = min(RENEW_NAME_S, initialised.expiry_ms / 1000 / 2)
        else:
            given = await ask_for(self._shell, m.InitProducer(self._shell.core.name), m.InitProducerReply)
            identity.begin(given.producer_id, given.producer_epoch)
        identity.history = self._shell.core.routing.history
        identity.renewed_at = self._shell.loop.time()

    def _is_outdated(self, identity: Identity) -> bool:
        return identity.history != self._shell.core.routing.history

    async def fence(self, identity: Identity) -> None:
        """Start a new epoch. This aborts an open transaction and completes a decided one, so outcomes are final."""
        identity.id = -1
        await self.begin(identity)

    async def store(
        self,
        identity: Identity,
        parts: Sequence[Part],
        checkpoints: Sequence[t.Checkpoint],
        *,
        life_s: float,
        timeout_s: float,
        acknowledgements: tuple[t.Acknowledgement, ...] = (),
        lease_s: float = 0.0,
    ) -> list[Stored]:
        """Open the transaction, append its batches uncommitted, and return where each was stored.

        With ``lease_s``, the cluster may abort the transaction at that age already, unless it is renewed.

        If this raises, the transaction has not committed. The cluster fences a producer whose transaction timed out,
        and only the transaction record distinguishes that from a takeover of the name.
        """
        transaction = self._next(identity)
        places = tuple(dict.fromkeys([part.place for part in parts]))
        is_open = False
        try:
            times_ms = int(life_s * 1000), int(timeout_s * 1000)
            lease_ms = int(min(lease_s, life_s) * 1000)
            opening = t.OpenTransaction(*transaction, places, tuple(checkpoints), *times_ms, acknowledgements, lease_ms)
            await self._request_from_home(identity.name, opening, t.OpenTransactionReply, timeout_s)
            is_open = True
            inputs = {one.topic for one in checkpoints} | {one.topic for one in acknowledgements}
            return await self._append(identity, parts, inputs, timeout_s)
        except BaseException as error:
            is_denied = isinstance(error, CorgiError) and error.code == "permission-denied"
            if self._is_outdated(identity) or (is_denied and not is_open):
                raise
            refused = await asyncio.shield(self._abort(transaction))
            if isinstance(error, CorgiError) and error.code == "transaction-fenced":
                raise self._ended(identity, transaction, refused) from None
            raise

    async def renew(self, identity: Identity, *, life_s: float, lease_s: float, timeout_s: float) -> None:
        """Extend the open transaction's lease to the age ``lease_s``."""
        times_ms = int(life_s * 1000), int(timeout_s * 1000)
        lease_ms = int(min(lease_s, life_s) * 1000)
        renewal = t.OpenTransaction(*self._next(identity), (), (), *times_ms, lease_ms=lease_ms)
        await self._request_from_home(identity.name, renewal, t.OpenTransactionReply, timeout_s)

    async def commit(self, identity: Identity, *, timeout_s: float) -> None:
        """Commit the open transaction. If this raises, it may have committed, except after "transaction-aborted"."""
        ending = t.EndTransaction(*self._next(identity), True, int(timeout_s * 1000))
        await self._request_from_home(identity.name, ending, t.EndTransactionReply, timeout_s)
        identity.number += 1

    async def _request_from_home[R: m.WireMessage](
        self, name: str, message: m.WireMessage, kind: type[R], timeout_s: float = 0.0, beside: Sequence[int] = ()
    ) -> R:
        """Send a request to the leader of the Paxos group that stores the name's record, to avoid forwarding."""
        group = self._shell.core.routing.home(name)
        return await ask_for(self._shell, message, kind, group=group, timeout_s=timeout_s, beside=beside)

    def _next(self, identity: Identity) -> _TransactionId:
        return identity.name, identity.id, identity.epoch, identity.number + 1

    async def _append(
        self, identity: Identity, parts: Sequence[Part], inputs: Collection[TopicId], timeout_s: float
    ) -> list[Stored]:
        """Append the batches, concurrently for different partitions. The transaction consumes from ``inputs``.

        A topic's ``max_bytes`` applies only to its first batch, and not at all to an input. Otherwise the transaction
        could wait for space that its own batches or its own input take. For the same reason, results of up to one
        command's size pass a node near its memory limit.
        """
        stored: list[Stored] = [(-1, -1)] * len(parts)
        drains = bool(inputs) and sum([len(part.batch) for part in parts]) <= COMMAND_BYTES_MAX
        firsts: dict[TopicId, int] = {}
        others: dict[PartitionKey, list[int]] = {}
        for number, part in enumerate(parts):
            if part.topic in inputs or part.topic in firsts:
                others.setdefault(part.place, []).append(number)
            else:
                firsts[part.topic] = number

        async def store(numbers: list[int], *, admitted: bool) -> None:
            for number in numbers:
                part = parts[number]
                body = identity.stamp(part, transactional=True)
                batches = ((*part.place, len(body)),)
                grows = not admitted and self._grows(part.topic, parts)
                message = m.Produce(
                    ACKS_QUORUM, int(timeout_s * 1000), batches, admitted=admitted, results=drains, grows=grows
                )
                reply = await ask_for(
                    self._shell, message, m.ProduceReply, group=part.group, payload=[body], timeout_s=timeout_s
                )
                identity.sent(part)
                stored[number] = reply.results[0][1], reply.results[0][2]

        await _run_all([store([number], admitted=False) for number in firsts.values()])
        await _run_all([store(numbers, admitted=True) for numbers in others.values()])
        return stored

    def _grows(self, topic: TopicId, parts: Sequence[Part]) -> bool:
        """Return whether a full topic would refuse any of its batches."""
        for route in self._shell.core.routing.topics.values():
            if route.topic == topic:
                settings = route.info.settings
                is_exempt = partial(is_needed_to_shrink, compacted=settings.compacted, queues=settings.queues)
                return not all(is_exempt(part.batch) for part in parts if part.topic == topic)
        return True

    def _ended(self, identity: Identity, transaction: _TransactionId, refused: CorgiError | None) -> CorgiError:
        """Return why the transaction ended. If its record could not be read, the next ``begin`` checks it."""
        if refused is not None and refused.code in ("transaction-fenced", "transaction-aborted"):
            return refused
        identity.maybe_fenced = transaction
        text = "the cluster aborted the transaction: it was open for too long, or another producer took its name"
        return CorgiError("transaction-aborted", text)

    async def _abort(self, transaction: _TransactionId) -> CorgiError | None:
        """Try to abort, and return the error if that fails. The cluster eventually aborts what is left open."""
        try:
            await self._request_from_home(transaction[0], t.EndTransaction(*transaction, False), t.EndTransactionReply)
        except CorgiError as error:
            return error
        return None


async def _run_all(coroutines: Iterable[Coroutine[None, None, None]]) -> None:
    """Run these concurrently. The first error cancels the others, and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine, eager_start=False)
    except ExceptionGroup as failed:
        faults = [one for one in failed.exceptions if not isinstance(one, CorgiError)]
        raise (faults or failed.exceptions)[0] from None
