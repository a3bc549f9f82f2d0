"""Dead letters of a worker's own messages, which the partition's leader writes like those of all other consumers."""

import asyncio
from collections.abc import Callable

from corgi.base.errors import CorgiError
from corgi.client.consume.leases.queue_partition import QueuePartition, WorkerMessage, is_passing
from corgi.client.consume.leases.receipts import Verdict, receipt_of, settle
from corgi.client.consume.retry_policy import RetryPolicy
from corgi.client.tasks import start_task
from corgi.client.transport.shell import Shell

_Batch = list[tuple[Verdict, "asyncio.Future[CorgiError | None]"]]


class Rejections:
    """Sends one request per partition at a time, so that the leader reads a stored batch once for many letters."""

    def __init__(self, shell: Shell, policy_of: Callable[[str], RetryPolicy]) -> None:
        self._shell = shell
        self._policy_of = policy_of
        self._unsent: dict[QueuePartition, _Batch] = {}
        self._senders: dict[QueuePartition, asyncio.Task[None]] = {}

    async def reject(self, message: WorkerMessage, reason: str) -> bool:
        """Dead-letter and settle a message. Raises CorgiError if that may succeed later.

        Returns False if the leader cannot do it, as when it no longer stores the message.
        """
        partition = message.held
        work = partition.work
        is_first_doubt = partition.begin_rejection(message.offset)  # also for a letter that the caller writes instead
        number, term = work.number, work.term
        attempts = self._policy_of(message.topic).attempts
        verdict = Verdict(str(receipt_of(message, attempts, work.resets)), "reject", None, reason)
        outcome: asyncio.Future[CorgiError | None] = self._shell.loop.create_future()
        self._unsent.setdefault(partition, []).append((verdict, outcome))
        if partition not in self._senders:
            self._senders[partition] = start_task(self._send(partition), loop=self._shell.loop)
        message.rejected = True
        if (error := await outcome) is None:
            if partition.committed(message, number, term):
                partition.advance((message,))
            return True
        may_pass = is_passing(error) or error.code == "closed"
        is_taken = error.code == "not-delivered" and message.lapsed and partition.has(message)
        if (may_pass or is_taken) and is_first_doubt and not error.in_doubt:
            partition.rejection_refused(message.offset)
        if may_pass:
            raise error.copy()
        if is_taken:
            partition.release(message, lambda _: None)  # another worker has it, so the caller must not write the letter
        return False

    def close(self) -> None:
        for sender in self._senders.values():
            sender.cancel()

    async def _send(self, partition: QueuePartition) -> None:
        while batch := self._unsent.pop(partition, None):
            try:
                errors = await settle(self._shell, partition.topic, [verdict for verdict, _ in batch], as_worker=True)
            except CorgiError as error:
                errors = [error] * len(batch)
            for (_, outcome), failure in zip(batch, errors, strict=True):
                if not outcome.done():
                    outcome.set_result(failure)
        del self._senders[partition]
