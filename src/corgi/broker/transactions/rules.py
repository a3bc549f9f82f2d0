"""The permissions and filters of the requests about transactions and prepared messages."""

from msgspec.structs import replace

from corgi.base.auth.access import Kind, Operation
from corgi.broker.access.appends import may_append_all
from corgi.broker.access.check import Check, Narrowed
from corgi.wire import transaction_messages as t


def may_use_name(check: Check, message: t.InitTransactions | t.EndTransaction, _: memoryview) -> None:
    check.transactional(message.name)


def may_transact(
    check: Check, message: t.OpenTransaction | t.Transact | t.Atomic, payload: memoryview
) -> Narrowed | None:
    if not isinstance(message, t.Atomic):
        check.transactional(message.name)
        for acknowledgement in message.acknowledgements:
            check.group(Operation.READ, acknowledgement.group)
            check.topic_id(Operation.READ, acknowledgement.topic)
    for checkpoint in message.checkpoints:
        check.group(Operation.READ, checkpoint.group)
        check.topic_id(Operation.READ, checkpoint.topic)
    if not isinstance(message, t.OpenTransaction):
        return may_append_all(check, message, "batches", payload)
    for topic, _ in message.partitions:
        check.appends(topic)
    return None


def may_prepare(check: Check, message: t.Prepare, _: memoryview) -> None:
    check.topic_id(Operation.WRITE, message.topic)
    check.transactional(message.producer)


def may_watch(check: Check, message: t.Watch, _: memoryview) -> None:
    for name in message.producers:
        check.transactional(name)


def visible_transactions(check: Check, reply: t.ListTransactionsReply) -> t.ListTransactionsReply:
    transactions = [
        replace(info, partitions=tuple([partition for partition in info.partitions if check.sees(partition[0])]))
        for info in reply.transactions
        if check.generated(info.name) or check.caller.may(Operation.DESCRIBE, Kind.TRANSACTIONAL_ID, info.name)
    ]
    return replace(reply, transactions=tuple(transactions))


def visible_check_back(check: Check, push: t.CheckBack) -> t.CheckBack | None:
    return push if check.sees(push.topic, Operation.WRITE) else None
