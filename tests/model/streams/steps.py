"""The steps of a program on a plain topic."""

import asyncio
from contextlib import suppress

from msgspec.structs import replace

import corgi
from model.states import Mismatch, Refusal, expect
from model.steps import SHORT_S, Outage, Step, pick
from model.streams.rules import GROUPS, OUTPUTS, TOPIC, Group, Message, Progress
from model.streams.shares import share_member
from model.streams.workers import Member

KINDS = ("run", "run", "pattern", "exactly_once", "exactly_once", "batches", "subscription")
VERDICTS = ("ack", "ack", "ack", "retry", "raise", "reject")
WAYS = ("singly", "singly", "commit", "commit", "abort")  # to publish
MEMBERS_MAX = 3
PARTITIONS_MAX = 4
REBALANCE_S = 1.0


class _StreamStep(Step):
    def can_meet(self, other, state):
        """The model does not see when a member commits, so it cannot say which messages an outage repeats."""
        return not isinstance(other, Outage) or not any(group.orders for group in state.groups.values())


class Publish(_StreamStep):
    """Publish a message for each pair of key and partition."""

    weights = (6, 10)
    is_atomic = False
    publishes = True

    number: int
    keys: str = "a"
    partitions: tuple = (0,)
    kind: str = "x"
    plan: str = ""  # the verdict that handlers give at once
    how: str = "singly"

    @classmethod
    def draw(cls, chance, state, run):
        how = chance.choice(WAYS) if state.has("transactions") else "singly"
        keys = "".join(chance.choices("abc", k=1 if how == "singly" else 3))
        partitions = tuple(chance.choices(range(state.partitions), k=len(keys)))
        plan = chance.choice(VERDICTS) if state.has("quick_handlers") and chance.random() < 0.5 else ""
        numbers = [next(run.numbers) for _ in keys]
        return cls(numbers[0], keys, partitions, chance.choice("xxy"), plan, how)

    def applies(self, state):
        return max(self.partitions) < state.partitions and (self.how != "singly" or len(self.keys) == 1)

    def apply(self, state):
        if self.how != "abort":
            for message in self._messages():
                state.add(message)

    async def perform(self, run, state):
        run.plans |= {message.number: self.plan for message in self._messages()}
        if self.how == "singly":
            await _publish(run.mq, *self._messages())
            return
        with suppress(InterruptedError):
            async with run.mq.atomic() as transaction:
                for message in self._messages():
                    _publish(transaction, message)
                if self.how == "abort":
                    raise InterruptedError

    def _messages(self):
        for number, (key, partition) in enumerate(zip(self.keys, self.partitions, strict=False), self.number):
            yield Message(number, partition, f"{key}{partition}", self.kind)


class _GroupStep(_StreamStep, kw_only=True):
    group: str = GROUPS[0]

    @classmethod
    def draw(cls, chance, state, run):
        name = chance.choice(GROUPS) if state.has("two_groups") else GROUPS[0]
        arguments = cls.draw_arguments(chance, state.groups[name], run)
        return cls(*arguments, group=name)

    @staticmethod
    def draw_arguments(chance, group, run):
        return ()


class StartWorker(_GroupStep):
    weights = (1, 3, 4)

    worker: int
    kind: str = "run"
    order: str = "key"

    @staticmethod
    def draw_arguments(chance, group, run):
        return next(run.numbers), chance.choice(KINDS), chance.choice(("key", "key", "partition", "none"))

    def applies(self, state):
        if state.has("slices") and self.order == "partition":
            return False
        return len(state.groups[self.group].orders) < MEMBERS_MAX

    def can_meet(self, other, state):
        return not isinstance(other, Outage)

    async def perform(self, run, state):
        run.members[self.worker] = Member(run, self, await run.site.connect())
        await asyncio.sleep(REBALANCE_S)


class StopWorker(_GroupStep):
    weights = (0, 1, 2)

    worker: int

    @staticmethod
    def draw_arguments(chance, group, run):
        return (pick(chance, group.orders),)

    def applies(self, state):
        return self.worker in state.groups[self.group].orders

    async def perform(self, run, state):
        await run.members.pop(self.worker).stop()


class KillWorker(StopWorker):
    weights = (0, 0, 1)
    duration_s = 14.0
    can_overlap = False

    async def perform(self, run, state):
        run.members.pop(self.worker).kill()


class JoinShareMember(_GroupStep):
    """Let a Kafka share consumer join and leave. Of two kinds of member on one topic, the second is refused."""

    can_overlap = False

    topic: str = TOPIC

    @staticmethod
    def draw_arguments(chance, group, run):
        return (chance.choice((TOPIC, TOPIC, OUTPUTS)),)

    def apply(self, state):
        workers = len(state.groups[self.group].orders)
        if workers and self.topic == TOPIC:
            return Refusal("inconsistent-protocol")
        return workers + 1

    async def perform(self, run, state):
        async with share_member(run.site, self.group, self.topic):
            try:
                async with asyncio.timeout(REBALANCE_S), run.mq.subscribe(self.topic, group=self.group) as messages:
                    async for _ in messages:
                        pass
            except TimeoutError:
                raise Mismatch("a subscription joins beside a share consumer", self.topic) from None
            except corgi.CorgiError as error:
                expect("refusal beside a share consumer", error.code, "inconsistent-protocol")
            return len((await run.mq.groups.describe(self.group)).members)


class Finish(_GroupStep):
    weights = (6, 10)

    number: int
    verdict: str = "ack"
    wait_s: float = 0.0

    @staticmethod
    def draw_arguments(chance, group, run):
        number = pick(chance, [number for number, progress in group.progress.items() if progress.holder])
        verdict = chance.choice(VERDICTS)
        return number, verdict, chance.choice((0.0, SHORT_S)) if verdict == "retry" else 0.0

    def applies(self, state):
        is_running = state.groups[self.group].progress.get(self.number, Progress()).holder
        return is_running and (self.verdict == "retry" or not self.wait_s)

    async def perform(self, run, state):
        verdict = run.verdicts[self.group, self.number]
        if not verdict.done():
            verdict.set_result((self.verdict, self.wait_s))


class Reset(_GroupStep):
    to: str = "earliest"

    @staticmethod
    def draw_arguments(chance, group, run):
        return (chance.choice(("earliest", "latest")),)

    def applies(self, state):
        return state.groups[self.group].exists

    def apply(self, state):
        group = state.groups[self.group]
        group.before_reset = {number: replace(one, holder=None) for number, one in group.progress.items()}
        for number, progress in group.progress.items():
            group.progress[number] = Progress(is_complete=self.to == "latest", holder=progress.holder)

    async def perform(self, run, state):
        run.report("the members lose their partitions", lambda state: state.groups[self.group].rebalance())
        await run.mq.groups.reset(self.group, TOPIC, self.to)


class DeleteGroup(_GroupStep):
    def applies(self, state):
        return state.groups[self.group].exists

    def apply(self, state):
        group = state.groups[self.group]
        if group.orders:
            return Refusal("group-not-empty")
        state.groups[self.group] = Group(letters=group.letters, progress={number: Progress() for number in state.log})
        return None

    async def perform(self, run, state):
        await run.mq.groups.delete(self.group)


class SetFilter(_GroupStep):
    """Change a filter while no message after a committed offset can have been examined."""

    weights = (0, 2, 4)

    kind: str  # or "" to remove it

    @staticmethod
    def draw_arguments(chance, group, run):
        return (pick(chance, [kind for kind in ("x", "y", "") if kind != group.filter]),)

    def applies(self, state):
        group = state.groups[self.group]
        has_filtered = any(progress.is_filtered for progress in group.progress.values())
        return not group.has_prefetched() and not (has_filtered and group.incomplete())

    def apply(self, state):
        state.groups[self.group].filter = self.kind

    async def perform(self, run, state):
        if self.kind:
            await run.mq.groups.set_filter(self.group, TOPIC, {"type": self.kind})
        else:
            await run.mq.groups.remove_filter(self.group, TOPIC)


class Trim(_StreamStep):
    """Delete all messages while no worker has any. A consumer group continues after them."""

    is_atomic = False
    is_repeatable = True

    def applies(self, state):
        return bool(state.log) and not any(group.has_prefetched() for group in state.groups.values())

    def apply(self, state):
        state.log.clear()
        for group in state.groups.values():
            group.progress.clear()

    async def perform(self, run, state):
        await run.mq.topics.trim(TOPIC, "latest")


class AddPartition(_StreamStep):
    """Colocated topics refuse it once either has messages. While both are empty, markers may still count as such."""

    is_repeatable = True

    count: int

    @classmethod
    def draw(cls, chance, state, run):
        return cls(state.partitions + 1)

    def applies(self, state):
        is_decided = not state.has("colocated") or bool(state.log or state.outputs)
        return is_decided and state.partitions < self.count <= PARTITIONS_MAX

    def apply(self, state):
        if state.has("colocated"):
            return
        state.partitions = self.count
        for group in state.groups.values():
            group.rebalance()

    async def perform(self, run, state):
        is_refused = False
        try:
            await run.mq.topics.alter(TOPIC, partitions=self.count)
        except corgi.CorgiError as error:
            if error.code != "invalid-argument":
                raise
            is_refused = True
        expect("refusal of more partitions", is_refused, state.has("colocated"))


STEPS = (
    Publish, StartWorker, StopWorker, KillWorker, Finish, Reset, DeleteGroup, SetFilter, Trim, AddPartition,
    JoinShareMember,
)  # fmt: skip


def _publish(target, message):
    headers = {"type": message.kind}
    return target.publish(TOPIC, str(message.number), key=message.key, partition=message.partition, headers=headers)
