"""The rules of docs/guides/consumer-groups.md, retries.md and filters.md for a plain topic."""

import msgspec

from model.states import Mismatch, State

TOPIC = "orders"
OUTPUTS = "invoices"  # the results of exactly-once handlers
GROUPS = ("billing", "shipping")
ATTEMPTS = 3
DEFAULT_ATTEMPTS = 36
ALONE_FROM_DEATHS = 2


class Message(msgspec.Struct):
    number: int  # its value
    partition: int
    key: str
    kind: str  # the header that filters examine


def result_key(number, key):
    """Return the key of a message's exactly-once result. Every other one gets a new key."""
    return b"customer-%d" % number if number % 2 else key


class Progress(msgspec.Struct):
    """One message in one consumer group."""

    is_complete: bool = False
    is_filtered: bool = False
    holder: int | None = None  # the worker whose handler has it
    attempt: int = 1  # the present or the next one
    due_at: float = 0.0
    may_be_unstored: bool = False  # its owner may have ended before it has committed the last failure
    deaths: int = 0  # of owners, or of their sessions, while it was running or a suspect
    is_suspect: bool = False  # an owner has died while it was incomplete


class Group(msgspec.Struct):
    exists: bool = False
    filter: str = ""
    is_rebalancing: bool = False  # during the present step
    is_orphaned: bool = False  # its last member has died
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

    def lose(self, workers):
        """End the sessions of these members without a last commit."""
        self.rebalance()
        for number in self.incomplete():
            progress = self.progress[number]
            progress.may_be_unstored = True
            if progress.holder in workers:  # a suspect has been marked, even if it had not started before
                progress.deaths = max(progress.deaths, progress.is_suspect) + 1
            progress.is_suspect = True

    def join(self, worker, order):
        """The successor of a dead owner suspects every message that it finds, also those that were published since."""
        if self.is_orphaned:
            for number in self.incomplete():
                self.progress[number].is_suspect = True
        self.exists, self.is_orphaned = True, False
        self.orders[worker] = order
        self.rebalance()

    def leave(self, worker, *, killed):
        if killed:
            self.lose([worker])
        del self.orders[worker]
        self.is_orphaned = killed and not self.orders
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
            group.lose(group.orders)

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
        """A consumer group that starts later receives it too."""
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
        if any(one.holder and one.deaths >= ALONE_FROM_DEATHS for one in group.progress.values()):
            return False
        if group.progress[number].deaths >= ALONE_FROM_DEATHS and any(one.holder for one in group.progress.values()):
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
        is_after_reset = attempt == 1 and group.before_reset
        if is_after_reset or (attempt < progress.attempt and progress.may_be_unstored):
            progress = Progress(attempt=attempt, deaths=progress.deaths, is_suspect=progress.is_suspect)
        if attempt > progress.attempt and progress.deaths > ALONE_FROM_DEATHS:  # it has crashed while it ran alone
            progress.attempt += 1
        if attempt != progress.attempt:
            raise Mismatch("a message has the wrong attempt", number, f"{attempt} instead of {progress.attempt}")
        if self.now < progress.due_at - 0.01:
            raise Mismatch("a message starts during its backoff", number)
        crashes = {"deaths": progress.deaths, "is_suspect": progress.is_suspect}
        group.progress[number] = Progress(holder=worker, attempt=attempt, **crashes)

    def finish(self, group, number, verdict, wait_s):
        progress = group.progress[number]
        if verdict in ("retry", "raise") and progress.attempt < (
            DEFAULT_ATTEMPTS if self.has("defaults") else ATTEMPTS
        ):
            if verdict == "raise" and self.has("defaults"):
                wait_s = 2.0 ** (progress.attempt - 1)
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
