"""The methods of ``Corgi`` for transactions and prepared messages."""

from contextlib import AbstractAsyncContextManager

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.client.arguments import Duration, Headers, Time
from corgi.client.publish.atomic import Atomic, AtomicBlocks
from corgi.client.publish.prepared import Check, Decide, OpenTransaction, Prepared, PreparedMessages
from corgi.client.publish.publishing import Key, Publisher, Value
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call


class TransactionApi(Publisher):
    """The base class that gives `Corgi` its transactions and prepared messages."""

    def __init__(self, shell: Shell) -> None:
        super().__init__(shell)
        self._blocks = AtomicBlocks(shell, self)
        self._prepared = PreparedMessages(shell)

    def atomic(self, name: str = "", *, timeout: Duration = "60s") -> Atomic:
        """Start a transaction: `async with mq.atomic() as tx`.

        Everything that `tx` publishes and checkpoints takes effect together at the end of the block, or not at all.
        Writes within one Paxos group take one command, and others take two phases (`tx.receipt.two_phase`).

        Args:
            name: A transactional name. Only the newest client that uses a name can continue, and older ones get
                `transaction-fenced`. Blocks with the same name run one after another.
            timeout: The time after which the cluster aborts an undecided transaction, at most 15 minutes.

        Returns:
            An asynchronous context manager.
        """
        return self._blocks.block(name, timeout)

    async def prepare(
        self,
        topic: str,
        value: Value,
        *,
        producer: str,
        key: Key = None,
        headers: Headers | None = None,
        timestamp: Time | None = None,
        partition: int | None = None,
        id: str = "",
        check_after: Duration = "60s",
        checks: int = 15,
    ) -> Prepared:
        """Store a message that stays invisible until `commit()`, and that `rollback()` discards.

        Use this to tie a message to a local transaction: prepare the message, run the transaction, and then settle
        the message according to its outcome. The outbox of `corgi.contrib.sqlalchemy` does this for you. The
        arguments that are not listed here are those of `publish`.

        Args:
            producer: The name under which clients `answer` for the message if it is not settled.
            id: The message's identifier, generated if empty. Preparing the same message and id twice stores it once.
                It applies to one partition, which it selects if there is no key.
            check_after: The time before the first check, and between checks.
            checks: The maximum number of checks.

        Returns:
            The prepared message.

        Raises:
            CorgiError: As for `publish`.
        """
        return await self._prepared.prepare(
            topic, value, producer=producer, key=key, headers=headers, timestamp=timestamp, partition=partition,
            id=id, check_after=check_after, checks=checks,
        )  # fmt: skip

    def answer(self, producer: str, decide: Decide) -> AbstractAsyncContextManager[None]:
        """Answer checks of unsettled prepared messages for the duration of an `async with` block.

        Args:
            producer: The name that was passed to `prepare`.
            decide: A coroutine function that takes a `Check`. It returns True to commit, False to roll back, or None
                if the outcome is not known yet. An exception counts as None. The producer may only be slow, so return
                False only after you have made sure that its transaction can no longer commit.

        Returns:
            An asynchronous context manager.
        """
        return self._prepared.answer(producer, decide)

    async def transactions(self) -> list[OpenTransaction]:
        """Return the open transactions and prepared messages of all clients."""
        return await self._prepared.transactions()

    @write_call
    async def settle(self, prepared: OpenTransaction | Check, *, commit: bool) -> None:
        """Commit or roll back a prepared message on behalf of its producer.

        Args:
            prepared: An item from `transactions()`, or a `Check`.
            commit: True to commit, False to roll back.

        Raises:
            CorgiError: `invalid-argument` if it is a transaction and not a prepared message.
        """
        given: object = prepared
        if isinstance(prepared, Check):
            topic, partition = prepared.topic, prepared.partition
        elif isinstance(given, OpenTransaction) and prepared.id:
            topic, partition = prepared.partitions[0]
        else:
            raise CorgiError("invalid-argument", "only prepared messages can be settled, not transactions")
        await self._prepared.settle(prepared.id, TopicId(topic), partition, commit=commit)


def prepared_messages_of(mq: TransactionApi) -> PreparedMessages:
    """Return the part of a client on which an outbox builds."""
    return mq._prepared
