"""The command queue of a group: which commands may overtake which, and deduplication of forwarded commands."""

from corgi.base.cluster.command import Buffer, CommandKind, encode_command, encode_data, peek_command
from corgi.base.ids import Ballot, NodeId, Origin, TopicId, make_origin
from corgi.base.limits import PENDING_BYTES_MAX
from corgi.broker.paxos_groups.command_queue import CommandQueue
from corgi.broker.paxos_groups.forwarded import ForwardedCommands

ORIGIN = make_origin(NodeId(1), 1)
LARGE_BYTES = 1000
OLD, NEW = Ballot(7), Ballot(8)


def data(number: int, partition: int, size: int = 10, *, guarded: bool = False) -> bytes:
    guards = [(1, b"")] if guarded else []
    body = encode_data([(TopicId(20), partition, bytes(size))], guards)
    return encode_command(CommandKind.DATA, ORIGIN, number, 1, body)


def barrier(number: int) -> bytes:
    return encode_command(CommandKind.BARRIER, ORIGIN, number, 1, b"")


def marker(number: int) -> bytes:
    return encode_command(CommandKind.MARKER, ORIGIN, number, 1, b"")


def numbers(commands: list[Buffer]) -> list[int]:
    return [peek_command(command)[2] for command in commands]


def line(*commands: bytes) -> CommandQueue[Buffer]:
    return CommandQueue(lambda command: command, commands)


def test_small_messages_pass_a_large_one_of_another_partition() -> None:
    waiting = line(data(1, 0), data(2, 1, 5000), data(3, 2), data(4, 1), data(5, 3))
    assert numbers(waiting.take(10**6, 100, LARGE_BYTES)) == [1, 3, 5]
    assert waiting.take(10**6, 100, LARGE_BYTES) == []
    assert numbers(waiting.take(10**6, 100)) == [2, 4], "a partition keeps its order"
    assert waiting.waiting == 0


def test_command_never_overtakes_a_possible_dependency() -> None:
    waiting = line(data(1, 1, 5000), data(2, 2), marker(3), data(4, 2), data(5, 3, guarded=True))
    assert numbers(waiting.take(10**6, 100, LARGE_BYTES)) == [2]
    assert numbers(waiting.take(10**6, 100)) == [1, 3, 4, 5]
    waiting = line(data(1, 1, 5000), data(2, 2, guarded=True), data(3, 3))
    assert waiting.take(10**6, 100, LARGE_BYTES) == []


def test_barrier_waits_for_earlier_commands_and_delays_no_message() -> None:
    waiting = line(data(1, 1, 5000), barrier(2), data(3, 2))
    assert numbers(waiting.take(10**6, 100, LARGE_BYTES)) == [3]
    assert numbers(waiting.take(10**6, 100)) == [1, 2]


def test_commands_keep_their_order_while_nothing_is_held_back() -> None:
    waiting = line(data(1, 1, 5000), data(2, 2), data(3, 3, 5000), data(4, 4))
    assert numbers(waiting.take(10**6, 100)) == [1, 2, 3, 4]


def test_ordering_constraints_end_with_the_large_commands() -> None:
    waiting = line(data(1, 1, 5000), barrier(2))
    waiting.take(10**6, 100)
    waiting.put(data(3, 1))
    waiting.put(barrier(4))
    assert numbers(waiting.take(10**6, 100, LARGE_BYTES)) == [3, 4]


def test_dequeued_command_blocks_no_others() -> None:
    waiting = line(data(1, 1, 5000), marker(2), data(3, 1), data(4, 2, 5000), data(5, 3))
    assert waiting.take(10**6, 100, LARGE_BYTES) == []
    assert numbers(waiting.take(LARGE_BYTES, 100)) == [1]
    assert numbers(waiting.take(10**6, 100, LARGE_BYTES)) == [2, 3, 5], (
        "they were blocked by the large command just taken"
    )
    for number, partition in ((6, 1), (7, 2)):
        waiting.put(data(number, partition))
    assert numbers(waiting.take(10**6, 100, LARGE_BYTES)) == [6]
    assert numbers(waiting.take(10**6, 100)) == [4, 7]


def test_large_command_is_taken_alone_or_with_small_ones_that_fit() -> None:
    waiting = line(data(1, 1, 5000), data(2, 2, 5000), data(3, 3, 5000))
    assert numbers(waiting.take(LARGE_BYTES, 100)) == [1]
    assert numbers(waiting.take(LARGE_BYTES, 100)) == [2]


def test_a_forwarded_command_is_taken_once_in_a_ballot() -> None:
    foreign = ForwardedCommands()
    assert foreign.put(data(1, 0), OLD, 0.0)
    assert not foreign.put(data(1, 0), OLD, 0.0), "the command is already queued"
    assert numbers(foreign.take(10**6, 100)) == [1]
    assert not foreign.put(data(1, 0), OLD, 0.0), "the command is already proposed"
    assert foreign.put(data(1, 0), NEW, 0.0), "a proposal of an older ballot may be lost"
    foreign.applied(ORIGIN, 1)
    assert foreign.put(data(1, 0), NEW, 0.0), "the state machine detects and drops the duplicate"


def test_abandoned_forwards_may_be_resent() -> None:
    foreign = ForwardedCommands()
    foreign.put(data(1, 0), OLD, 0.0)
    foreign.put(barrier(2), OLD, 0.0)
    foreign.refuse(lambda command: peek_command(command)[0] == CommandKind.DATA)
    assert foreign.put(data(1, 0), OLD, 0.0)
    assert numbers(foreign.take(10**6, 100)) == [2, 1]
    foreign.clear()
    assert not foreign
    assert foreign.put(barrier(2), OLD, 0.0)


def test_forwarded_commands_use_bounded_memory() -> None:
    foreign = ForwardedCommands()
    size = PENDING_BYTES_MAX // 4
    large = bytes(size)
    taken = 0
    while foreign.put(encode_command(CommandKind.BARRIER, Origin(5), taken, 0, large), OLD, 0.0):
        taken += 1
    assert taken == 4
    foreign.take(size, 1)
    assert foreign.put(barrier(1), OLD, 0.0)
