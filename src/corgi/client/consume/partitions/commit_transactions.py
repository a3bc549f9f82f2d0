"""Two-phase commits, for an offset and results in different Paxos groups. Each is stored exactly once.

1. The commit decision is requested, and the connection breaks.
2. The client does not know whether the decision was stored.
3. It restarts the producer, which aborts an open transaction and completes a decided one.
4. The cursor's version now shows which of the two happened, and that can no longer change.

A consumer that dies before the decision blocks its unit until the cluster aborts the transaction, after ``LIFE_S``.
"""

import asyncio

from corgi.base.errors import CorgiError
from corgi.base.support.backoff import Backoff
from corgi.client.consume.partitions.units import InFlightCommit
from corgi.client.publish.transactions import Identity, OwnProducers, TwoPhases
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import CommitEntry, Cursors, CursorsReply
from corgi.wire.transaction_messages import Checkpoint

LIFE_S = 10.0
STEP_S = 10.0
# These errors concern one transaction or its producer, so another transaction with the same content can succeed.
INTERRUPTIONS = frozenset(
    (
        "transaction-aborted",
        "transaction-ended",
        "transaction-fenced",
        "producer-fenced",
        "out-of-order-sequence",
    )
)


class CommitTransactions:
    """The two-phase commits of one consumer, which reuse their producers."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._two_phases = TwoPhases(shell)
        self._producers = OwnProducers(shell)

    async def store(self, group: str, member: str, home: int, commit: InFlightCommit) -> CorgiError | None:
        """Store a commit, or return the reason why it was not stored. ``home`` is the unit's Paxos group."""
        groups = {home, *(part.group for part in commit.parts)}
        identity = self._producers.take(groups)
        entry = commit.entry
        checkpoint = Checkpoint(
            group,
            entry.topic,
            entry.partition,
            entry.slice,
            entry.owner_epoch,
            member,
            entry.version,
            entry.offset,
            entry.ranges,
            entry.metadata,
        )
        try:
            await self._two_phases.carry_out(
                identity, commit.parts, (checkpoint,), groups, life_s=LIFE_S, timeout_s=STEP_S
            )
        except CorgiError as error:
            if identity.id < 0:
                return error  # the producer was never initialized, so nothing was written
            return await self._outcome(identity, group, member, home, entry, error)
        self._producers.give_back(identity)
        return None

    async def _outcome(
        self, identity: Identity, group: str, member: str, home: int, entry: CommitEntry, error: CorgiError
    ) -> CorgiError | None:
        """Determine the outcome of a transaction that ended with ``error``."""
        backoff = Backoff(0.05, 1.0, self._shell.chance)
        while True:
            try:
                await self._two_phases.fence(identity)
                request = Cursors(group, ((entry.topic, entry.partition, entry.slice),))
                reply = await ask_for(self._shell, request, CursorsReply, group=home)
            except CorgiError as failure:
                if not (failure.retryable or failure.code == "outcome-unknown"):
                    return failure
                await asyncio.sleep(backoff.next())
                continue
            [cursor] = reply.cursors
            if (cursor.owner_epoch, cursor.member) != (entry.owner_epoch, member):
                return CorgiError("consumer-fenced", "the unit has been reassigned to another consumer")
            if cursor.version == entry.version:
                self._producers.give_back(identity)
                return CorgiError("outcome-unknown", str(error)) if error.code in INTERRUPTIONS else error
            if (cursor.version, cursor.offset, cursor.ranges) == (entry.version + 1, entry.offset, entry.ranges):
                self._producers.give_back(identity)
                return None
            return CorgiError("checkpoint-moved", f"the checkpoint has version {cursor.version}, not {entry.version}")
