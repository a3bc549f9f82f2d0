"""The rules of docs/guides/consumer-groups.md, retries.md and filters.md for a plain topic."""

import msgspec

from model.states import Mismatch, State

TOPIC = "orders"
OUTPUTS = "invoices"  # the results of exactly-once handlers
GROUPS = ("billing", "shipping")
ATTEMPTS = 3


class Message(msgspec.Struct):
    number: int  # its value
    partition: int
    key: str
    kind: str  # the header that filters examine


class Progress(msgspec.Struct):
    """One message in one consumer group."""

    is_complete: bool = False
    is_filtered: bool = False
    holder: int | None = None  # the worker whose handler has it
    attempt: int = 1  # the present or the next one
    due_at: float = 0.0
    may_have_moved: bool = False  # to a new owner, which knows neither its attempts nor its backoff


class Group(msgspec.Struct):
    exists: bool = False
    filter: str = ""
    is_rebalancing: bool = False  # during the present step
    before_reset: dict[int, Progress] = {}  # during the step of a reset, of which members may not have heard yet
    orders: dict[int, str] = {}  # the ``order`` of each member
    progress: dict[int, Progress] = {}  # by message
    letters: list[int] = []

    def incomplete(self):
        return [number for number, progress in self.progress.items() if not progress.is_complete]

    def has_prefetched(self):
        return bool(self.orders and self.incomplete())

    def rebalance(self):
        self.is_rebalancing = True
        for number in self.incomplete():
            self.progress[number].may_have_moved = True

    def leave(self, worker):
        del self.orders[worker]
        for progress in self.progress.values():
            if progress.holder == worker:
                progress.holder = None
        self.rebalance()


class StreamModel(State):
    log: dict[int, Message] = msgspec.field(default_factory=dict)  # by number, in the order of publishing
    groups: dict[str, Group] = msgspec.field(default_factory=lambda: {name: Group() for name in GROUPS})
    outputs: list[int] = msgspec.field(default_factory=list)

    def begin_step(self):
        super().begin_step()
        for group in self.groups.values():
            group.is_rebalancing = False
            group.before_reset = {}

    def lose_sessions(self):
        for group in self.groups.values():
            group.rebalance()

    def advance(self):
        """Consumers commit past the messages that their filter leaves out."""
        for group in self.groups.values():
            if group.orders and group.filter:
                for number in group.incomplete():
                    if self.log[number].kind != group.filter:
                        group.progress[number] = Progress(is_complete=True, is_filtered=True)

    def deadlines(self):
        return [group.progress[number].due_at for group in self.groups.values() for number in group.incomplete()]

    def add(self, message):
        self.log[message.number] = message
        for group in self.groups.values():
            group.progress[message.number] = Progress()

    def numbers_in(self, partition):
        return [number for number, message in self.log.items() if message.partition == partition]

    def obstacle(self, group, number, order):
        """Return why a worker with this order may not start a message, apart from a backoff, or None."""
        if number not in self.log:
            return "it is not in the topic"
        if group.progress[number].is_complete:
            return "it is complete or filtered"
        if group.progress[number].holder:
            return "it is running"
        message = self.log[number]
        numbers = self.numbers_in(message.partition)
        for earlier in numbers[: numbers.index(number)]:
            is_ordered = order == "partition" or (order == "key" and self.log[earlier].key == message.key)
            if is_ordered and not group.progress[earlier].is_complete:
                return f"an earlier one of its {order} is incomplete"
        return None

    def must_start(self, group, number):
        """Return whether a message would start at any member, because the manual does not say which one owns it."""
        if not group.orders or group.progress[number].due_at > self.now:
            return False
        return not any(self.obstacle(group, number, order) for order in group.orders.values())

    def start(self, group, worker, number, attempt):
        if number in group.before_reset and group.progress[number].is_complete:
            self.start(Group(orders=group.orders, progress=group.before_reset), worker, number, attempt)
            group.progress[number].holder = worker  # who must be interrupted before the step ends
            return
        if obstacle := self.obstacle(group, number, group.orders[worker]):
            raise Mismatch(f"a message starts although {obstacle}", number)
        holders = {group.progress[other].holder for other in self.numbers_in(self.log[number].partition)}
        if holders - {None, worker} and not self.has("slices"):
            raise Mismatch("a partition has two owners", number)
        progress = group.progress[number]
        if attempt == 1 and (progress.may_have_moved or group.is_rebalancing):
            progress = Progress()
        if attempt != progress.attempt:
            raise Mismatch("a message has the wrong attempt", number, f"{attempt} instead of {progress.attempt}")
        if self.now < progress.due_at - 0.01:
            raise Mismatch("a message starts during its backoff", number)
        group.progress[number] = Progress(holder=worker, attempt=attempt)

    def finish(self, group, number, verdict, wait_s):
        progress = group.progress[number]
        if verdict in ("retry", "raise") and progress.attempt < ATTEMPTS:
            progress.holder = None
            progress.attempt += 1
            progress.due_at = self.now + wait_s
            return
        group.progress[number] = Progress(is_complete=True)
        if verdict == "output":
            self.outputs.append(number)
        elif verdict != "ack":
            group.letters.append(number)

    def interrupt(self, group, number):
        if not group.is_rebalancing:
            raise Mismatch("a handler is interrupted without a reason", number)
        group.progress[number].holder = None
        group.progress[number].may_have_moved = True
