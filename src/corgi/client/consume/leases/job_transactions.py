"""Two-phase commits of a job's acknowledgement and its results in other Paxos groups (ADR 62).

A commit with an unknown outcome is simply repeated. The cluster refuses to acknowledge a job twice with results, and
the next use of the producer first ends its earlier transaction.

A worker that dies before the decision holds up the partitions of its results until the cluster aborts the transaction,
after ``LIFE_S``.
"""

from collections.abc import Sequence

from corgi.base.errors import CorgiError
from corgi.client.consume.partitions.commit_transactions import INTERRUPTIONS, LIFE_S, STEP_S
from corgi.client.consume.result_batches import Result, pack
from corgi.client.publish.transactions import OwnProducers, TwoPhases
from corgi.client.transport.shell import Shell
from corgi.wire.transaction_messages import Acknowledgement


class JobTransactions:
    """The two-phase commits of one worker, which reuse their producers."""

    def __init__(self, shell: Shell) -> None:
        self.commits = 0
        self._two_phases = TwoPhases(shell)
        self._producers = OwnProducers(shell)

    async def commit(self, acknowledgement: Acknowledgement, home: int, results: Sequence[Result]) -> None:
        """Store a job's results, unless the job was acknowledged before. ``home`` is its Paxos group.

        Raises:
            CorgiError: After a retryable error or "outcome-unknown", the same call is safe.
        """
        parts = pack(results)
        groups = {home, *[part.group for part in parts]}
        identity = self._producers.take(groups)
        self.commits += 1
        try:
            await self._two_phases.carry_out(
                identity, parts, (), groups, life_s=LIFE_S, timeout_s=STEP_S, acknowledgements=(acknowledgement,)
            )
        except CorgiError as error:
            identity.id = -1
            self._producers.give_back(identity)
            if error.code in INTERRUPTIONS:
                raise CorgiError("outcome-unknown", error.message) from error
            if error.code != "checkpoint-moved":
                raise
        else:
            self._producers.give_back(identity)
