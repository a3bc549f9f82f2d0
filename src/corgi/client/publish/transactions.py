"""Transactions over several Paxos groups, as the client sees them: batches and checkpoints.

All of it goes out in one request. Where the cluster does not take that, three follow each other: the opening (which
stages the checkpoints), the batches, the decision. What fails before the decision was asked for has not happened and
never will; what fails while it is asked for may have happened. ``fence`` makes an end of that: after it nothing of what
the producer had begun can happen any more.

Invariant: a producer is used by one transaction at a time, and its sequences count what was stored under its epoch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import NamedTuple, TypeVar

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, TopicId
from corgi.base.records import restamped
from corgi.client.core.routing import NO_NODE
from corgi.client.shell import Shell
from corgi.client.topics import ask, ask_for, error_in
from corgi.state.producers import SEQUENCE_MASK
from corgi.wire import messages as m
from corgi.wire import transaction_messages as t
from corgi.wire.transaction_bounds import BATCHES_MAX

ACKS_QUORUM = 2
NAMES_TRIED = 10_000  # of 1,024 groups one is met after a thousand names
_OVER = ("transaction-aborted", "transaction-ended")
ASK_AGAIN_S = 5.0  # whether the cluster has risen to the level at which it takes a whole transaction
Place = tuple[TopicId, int]
Stored = tuple[int, int]  # offset, time in ms
R = TypeVar("R", bound=m.WireMessage)
_Who = tuple[str, int, int, int]  # a transaction: name, producer id, epoch, number


class Part(NamedTuple):
    """A batch that names no producer yet, of so many ``records``, and where it goes."""

    topic: TopicId
    partition: int
    group: int
    records: int
    batch: bytes

    @property
    def place(self) -> Place:
        return self.topic, self.partition


class Identity:
    """A producer and where its sequences stand. ``id`` -1: it has to begin (anew)."""

    def __init__(self, name: str = "") -> None:
        self.name = name  # transactional; "": for those of one command only
        self.lock = asyncio.Lock()
        self.coordinator = NO_NODE  # whom the transactions of an own producer go to
        self.fenced = False  # another client took the name: to begin again would only fence that one
        self.unsure: _Who | None = None  # whether somebody did when this one was refused, is not known yet
        self.id = -1
        self.epoch = -1
        self.number = 0
        self.sequences: dict[Place, int] = {}

    def begin(self, producer_id: int, epoch: int, number: int = 0) -> None:
        self.id, self.epoch, self.number = producer_id, epoch, number
        self.sequences = {}

    def stamp(self, part: Part, *, transactional: bool) -> bytes:
        """The part as a batch of this producer, which is the next of its partition."""
        first = self.sequences.get(part.place, 0)
        return bytes(restamped(part.batch, self.id, self.epoch, first, transactional=transactional))

    def sent(self, part: Part) -> None:
        self.sequences[part.place] = (self.sequences.get(part.place, 0) + part.records) & SEQUENCE_MASK


class OwnProducers:
    """Producers under names that nobody else uses, kept for reuse.

    A name chooses the Paxos group of its record. It is one that the transaction touches anyway, and one that its
    coordinator leads, if there is such a one. A producer stays with its coordinator, which knows at once that the last
    transaction is over; others hear of it a little later.
    """

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._free: dict[tuple[NodeId, int], list[Identity]] = {}  # by who coordinated last, and the record's group

    def take(self, groups: Iterable[int]) -> Identity:
        """One for a transaction in these groups."""
        routing = self._shell.core.routing
        near = sorted(group for group in groups if group < routing.homes) or list(range(routing.homes))
        coordinator, home = routing.coordinator(near), routing.home
        for group in near:
            if free := self._free.get((coordinator, group)):
                return free.pop()
        near = [group for group in near if routing.preferred(group) == coordinator] or near
        token = self._shell.token()
        names = (f"sdk-{token}-{number}" for number in range(NAMES_TRIED))
        identity = Identity(next((name for name in names if home(name) in near), f"sdk-{token}"))
        identity.coordinator = coordinator
        return identity

    def give_back(self, identity: Identity) -> None:
        home = self._shell.core.routing.home(identity.name)
        self._free.setdefault((identity.coordinator, home), []).append(identity)


class TwoPhases:
    """Carries transactions out. All raise CorgiError; ``timeout_s`` bounds each step."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._in_steps_until = 0.0  # the cluster did not take a whole transaction

    async def carry_out(
        self,
        identity: Identity,
        parts: Sequence[Part],
        checkpoints: Sequence[t.Checkpoint],
        groups: Iterable[int],
        *,
        life_s: float,
        timeout_s: float,
    ) -> list[Stored]:
        """Have all of it happen; where each batch is. ``groups``: those that it touches. If it raises, it may have
        happened; not after "transaction-aborted", nor if the producer has to begin anew (its ``id`` is -1)."""
        groups = tuple(groups)
        await self.begin(identity, groups)
        stored = await self._at_once(identity, parts, checkpoints, groups, life_s, timeout_s)
        if stored is None:
            await self.begin(identity)
            try:
                stored = await self.store(identity, parts, checkpoints, life_s=life_s, timeout_s=timeout_s)
            except BaseException:
                identity.id = -1
                raise
            await self.commit(identity, timeout_s=timeout_s)
        return stored

    async def _at_once(
        self,
        identity: Identity,
        parts: Sequence[Part],
        checkpoints: Sequence[t.Checkpoint],
        groups: tuple[int, ...],
        life_s: float,
        timeout_s: float,
    ) -> list[Stored] | None:
        """The same in one request; None: nothing of it has happened, and it may be tried step by step."""
        places = {part.place for part in parts}
        if len(places) < len(parts) or len(parts) > BATCHES_MAX or self._shell.loop.time() < self._in_steps_until:
            return None
        bodies = [identity.stamp(part, transactional=True) for part in parts]
        batches = tuple([(*part.place, len(body)) for part, body in zip(parts, bodies, strict=True)])
        times_ms = int(life_s * 1000), int(timeout_s * 1000)
        message = t.Transact(*self._next(identity), batches, tuple(checkpoints), *times_ms)

        def judge(answer: m.WireMessage) -> CorgiError | None:
            error = error_in(answer)
            over = isinstance(answer, t.TransactReply) and answer.aborted
            return error if error is not None and error.retryable and not over else None

        home = self._shell.core.routing.home(identity.name)
        over_at = self._shell.loop.time() + life_s
        try:
            answer, _ = await ask(
                self._shell, message, group=home, beside=groups, judge=judge, timeout_s=timeout_s, payload=bodies
            )
        except CorgiError as error:
            if error.code != "unsupported-version":
                raise
            self._in_steps_until = self._shell.loop.time() + ASK_AGAIN_S
            return None
        if not isinstance(answer, t.TransactReply):
            raise CorgiError("malformed-frame", f"the answer was a {type(answer).__name__}")
        refused = error_in(answer)
        if refused is None:
            identity.number += 1
            for part in parts:
                identity.sent(part)
            return list(answer.stored)
        if answer.aborted:
            identity.id = -1
            early = refused.code == "transaction-aborted" and self._shell.loop.time() < over_at
            if refused.retryable or early:  # step by step each part can be repeated
                return None
        raise refused

    async def begin(self, identity: Identity, groups: tuple[int, ...] = ()) -> None:
        """Become the producer, unless it is one. ``groups``: of the transaction that follows; its coordinator is asked,
        and so knows of it. Raises "transaction-fenced"."""
        if identity.fenced:
            raise CorgiError("transaction-fenced")
        if identity.id >= 0:
            return
        if identity.unsure is not None:
            refused = await self._abort(identity.unsure)
            if refused is not None and refused.code not in _OVER:
                raise refused
            identity.unsure = None
        if identity.name:
            became = await self._ask_home(
                identity.name,
                t.InitTransactions(identity.name, client=self._shell.core.name),
                t.InitTransactionsReply,
                beside=groups,
            )
            identity.begin(became.producer_id, became.producer_epoch, became.number)
        else:
            given = await ask_for(self._shell, m.InitProducer(self._shell.core.name), m.InitProducerReply)
            identity.begin(given.producer_id, given.producer_epoch)

    async def fence(self, identity: Identity) -> None:
        """Begin anew: what was open is aborted, what was decided is carried out, and nothing else will come of it."""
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
    ) -> list[Stored]:
        """Open, and store the batches, which nobody sees yet; where each is. If it raises, it has not happened.

        Whoever is late is fenced by the cluster, which has ended the transaction; that nobody else has begun under this
        name only its record tells.
        """
        who = self._next(identity)
        places = tuple(dict.fromkeys([part.place for part in parts]))
        try:
            opening = t.OpenTransaction(*who, places, tuple(checkpoints), int(life_s * 1000), int(timeout_s * 1000))
            await self._ask_home(identity.name, opening, t.OpenTransactionReply, timeout_s)
            return await self._append(identity, parts, timeout_s)
        except BaseException as error:
            refused = await asyncio.shield(self._abort(who))
            if isinstance(error, CorgiError) and error.code == "transaction-fenced":
                raise self._ended(identity, who, refused) from None
            raise

    async def commit(self, identity: Identity, *, timeout_s: float) -> None:
        """Have it happen. If it raises, it may have happened; not after "transaction-aborted"."""
        ending = t.EndTransaction(*self._next(identity), True, int(timeout_s * 1000))
        await self._ask_home(identity.name, ending, t.EndTransactionReply, timeout_s)
        identity.number += 1

    async def _ask_home(
        self, name: str, message: m.WireMessage, kind: type[R], timeout_s: float = 0.0, beside: Sequence[int] = ()
    ) -> R:
        """Ask who leads the group of the name's record: it writes there without a detour."""
        group = self._shell.core.routing.home(name)
        return await ask_for(self._shell, message, kind, group=group, timeout_s=timeout_s, beside=beside)

    def _next(self, identity: Identity) -> _Who:
        return identity.name, identity.id, identity.epoch, identity.number + 1

    async def _append(self, identity: Identity, parts: Sequence[Part], timeout_s: float) -> list[Stored]:
        """Store the batches, those of different partitions at the same time."""
        stored: list[Stored] = [(-1, -1)] * len(parts)
        by_place: dict[Place, list[int]] = {}
        for number, part in enumerate(parts):
            by_place.setdefault(part.place, []).append(number)

        async def store(numbers: list[int]) -> None:
            for number in numbers:
                part = parts[number]
                body = identity.stamp(part, transactional=True)
                message = m.Produce(ACKS_QUORUM, int(timeout_s * 1000), ((*part.place, len(body)),))
                reply = await ask_for(
                    self._shell, message, m.ProduceReply, group=part.group, payload=[body], timeout_s=timeout_s
                )
                identity.sent(part)
                stored[number] = reply.results[0][1], reply.results[0][2]

        try:
            async with asyncio.TaskGroup() as group:
                for numbers in by_place.values():
                    group.create_task(store(numbers))
        except ExceptionGroup as failed:
            # Not ``except*``: what is raised in it comes out in a group of its own, with some releases of Python 3.11.
            faults = [one for one in failed.exceptions if not isinstance(one, CorgiError)]
            raise (faults or failed.exceptions)[0] from None
        return stored

    def _ended(self, identity: Identity, who: _Who, refused: CorgiError | None) -> CorgiError:
        """Why the transaction has ended, as its record tells; if that could not be asked, it is asked later."""
        if refused is not None and refused.code in ("transaction-fenced", "transaction-aborted"):
            return refused
        identity.unsure = who
        text = "the cluster has ended the transaction: it was open for too long, or another producer has taken its name"
        return CorgiError("transaction-aborted", text)

    async def _abort(self, who: _Who) -> CorgiError | None:
        """As far as it can be told; the cluster aborts by itself what is left open. What it says against that."""
        try:
            await self._ask_home(who[0], t.EndTransaction(*who, False), t.EndTransactionReply)
        except CorgiError as error:
            return error
        return None
