"""Steps that configure, reset and delete consumer groups and the topic."""

import asyncio

from model.jobs.records import ALL, HOURLY, KEYS, MAIN, OUTPUTS, TOPIC, Group, View, rate_text
from model.jobs.steering import GroupStep
from model.states import Refusal, either
from model.steps import SHORT_S, Step, pick

LIMITS = {"key_concurrency": (2, 3), "concurrency": (3, 6), "key_rate": (4, HOURLY), "rate": (5,)}
SETTINGS = {"queue_messages_max": (1, 2), "queue_age_ms": (int(SHORT_S * 1000),), "max_bytes": (1,)}


class Pause(GroupStep):
    calls = ("Queues.pause",)

    key: str = ALL

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice((ALL, *KEYS)), group=pick(chance, state.groups))

    def apply(self, state):
        state.create_group(self.group, in_all_partitions=self.key == ALL)
        state.groups[self.group].paused.add(self.key)

    async def perform(self, run, state):
        await run.mq.queues.pause(TOPIC, group=self.group, key=None if self.key == ALL else self.key)


class Resume(GroupStep):
    calls = ("Queues.resume",)
    weights = (4,)

    key: str = ALL

    @classmethod
    def draw(cls, chance, state, run):
        group = pick(chance, state.groups)
        key = pick(chance, sorted(state.groups[group].paused))
        return key and cls(key, group=group)

    def apply(self, state):
        state.groups[self.group].paused.discard(self.key)

    async def perform(self, run, state):
        await run.mq.queues.resume(TOPIC, group=self.group, key=None if self.key == ALL else self.key)


class Configure(GroupStep):
    calls = ("Queues.configure",)
    weights = (0, 0, 2, 4)

    limit: str
    value: float | None

    @classmethod
    def draw(cls, chance, state, run):
        group = pick(chance, state.groups)
        limit = chance.choice(("key_concurrency", *LIMITS))
        present = getattr(state.groups[group], limit)
        values = [value for value in LIMITS[limit] if value != present]
        if present in LIMITS[limit]:
            values += [None, None]
        return cls(limit, chance.choice(values), group=group)

    def apply(self, state):
        group = state.groups[self.group]
        state.create_group(self.group)
        if not group.key_rate:
            group.spent.clear()
        setattr(group, self.limit, self.value or getattr(Group(), self.limit))
        group.rates_since = state.step_began
        group.deliveries.clear()

    async def perform(self, run, state):
        value = rate_text(self.value) if self.limit.endswith("rate") else self.value
        await run.mq.queues.configure(TOPIC, group=self.group, **{self.limit: value})


class SetFilter(GroupStep):
    calls = ("Groups.set_filter", "Groups.remove_filter")

    kind: str  # or "" to remove it

    @classmethod
    def draw(cls, chance, state, run):
        group = pick(chance, state.groups)
        return cls(pick(chance, [kind for kind in ("x", "y", "") if kind != state.groups[group].filter]), group=group)

    def applies(self, state):
        return super().applies(state) and not state.has_open_transaction

    def apply(self, state):
        group = state.groups[self.group]
        group.filter = self.kind
        group.awaits_next_filter = not group.awaits_next_filter and either()
        if not group.awaits_next_filter:
            state.apply_filters(to_backlog=True)

    async def perform(self, run, state):
        if self.kind:
            await run.mq.groups.set_filter(self.group, TOPIC, {"task": self.kind})
        else:
            await run.mq.groups.remove_filter(self.group, TOPIC)


class Reset(GroupStep):
    calls = ("Groups.reset",)

    to: str = "earliest"

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice(("earliest", "latest")), group=pick(chance, state.groups))

    def applies(self, state):
        if not super().applies(state) or not state.groups[self.group].exists or state.running(self.group):
            return False
        workers = state.consumers(self.group).values()
        may_start = any(not state.obstacle(job, self.group) for job, _ in state.waiting(self.group))
        if may_start and any(worker.slots for worker in workers):  # as after a racing step, so it would be running
            return False
        return not any(worker.key for worker in workers) and not (state.has("cleanup") and self.to == "earliest")

    def apply(self, state):
        if self.to == "earliest":
            _rewind(state, self.group)
            return
        for job, _ in state.unsettled(self.group):
            state.remove(job, self.group, "skipped")

    async def perform(self, run, state):
        await run.mq.groups.reset(self.group, TOPIC, self.to)


class DeleteGroup(GroupStep):
    calls = ("Groups.delete",)
    weights = (0, 0, 1)

    def applies(self, state):
        if not super().applies(state) or not state.groups[self.group].exists:
            return False
        return self._has_members(state) or not (state.has("cleanup") or state.running(self.group))

    def apply(self, state):
        if self._has_members(state) or (state.step_began < state.groups[self.group].absent_until and either()):
            return Refusal("group-not-empty")
        state.groups[self.group] = Group(letters=state.groups[self.group].letters)
        _rewind(state, self.group)
        return None

    async def perform(self, run, state):
        await run.mq.groups.delete(self.group)

    def _has_members(self, state):
        return any(worker.group == self.group for worker in state.workers.values())


class Alter(Step):
    calls = ("Topics.alter",)
    weights = (0, 0, 0, 2)
    is_repeatable = True

    setting: str
    value: int | None

    @classmethod
    def draw(cls, chance, state, run):
        if state.settings and chance.random() < 0.6:
            return cls(pick(chance, state.settings), None)
        setting = pick(chance, SETTINGS)
        return cls(setting, chance.choice(SETTINGS[setting]))

    def apply(self, state):
        state.altered_at = state.now
        state.settings.pop(self.setting, None)
        if self.value:
            state.settings[self.setting] = self.value

    async def perform(self, run, state):
        await run.mq.topics.alter(TOPIC, **{self.setting: self.value})


class Trim(Step):
    """Delete all stored messages, while none is in flight. Those that are not settled expire."""

    calls = ("Topics.trim",)
    weights = (0, 0, 1)
    is_atomic = False
    is_repeatable = True

    def applies(self, state):
        for group in state.groups:
            if state.running(group) or (state.consumers(group) and state.unsettled(group)):
                return False
        return bool(state.log) and not state.has_open_transaction

    def apply(self, state):
        for job in state.log:
            for group, view in job.views.items():
                if view.may_end == "expired" and state.has("expiry_letters") and not job.deleted and either():
                    state.settle(job, group, "expired")  # just before the trim, so it has a dead letter
            job.deleted = True
            for group in state.groups:
                state.remove(job, group, "expired")

    async def perform(self, run, state):
        await run.mq.topics.trim(TOPIC, "latest")


class RecreateTopic(Step):
    """Delete the topic and its dead letters, and create it again. Only a worker with a pattern survives that."""

    calls = ("Topics.delete", "Topics.create")
    weights = (0, 0, 0, 1)
    duration_s = 8.0
    can_overlap = False

    def applies(self, state):
        if any(worker.kind not in ("pattern", "elsewhere") for worker in state.workers.values()):
            return False
        is_busy = any(state.consumers(group) and state.running(group) for group in state.groups)
        return bool(state.log) and not is_busy and not state.has_open_transaction

    def apply(self, state):
        for number in state.callers:
            state.tell_caller(number, "deleted")
        for table in (state.log, state.timers, state.prepared, state.schedules, state.dedup_ids, state.batches):
            table.clear()
        state.batch_jobs.clear()
        state.settings.clear()
        state.reuses_offsets = True
        state.groups = {name: Group() for name in state.groups}

    async def perform(self, run, state):
        await run.mq.topics.delete(TOPIC)
        for topic in await run.mq.topics.list():
            if topic.name.startswith(f"{TOPIC}.dead."):
                await run.mq.topics.delete(topic.name)
        await run.create_topic()
        if state.workers:
            await asyncio.sleep(5)  # a pattern finds a new topic "within a few seconds"


class InvalidCall(Step):
    """A call that is valid except for its last part, and must change nothing."""

    weights = (0, 0, 1)
    can_overlap = False
    errors = (
        ("configure", "invalid-argument"),
        ("alter", "invalid-argument"),
        ("create", "topic-exists"),
        ("transaction", "unknown-topic"),
        ("schedule", "invalid-argument"),
        ("filter", "invalid-argument"),
        ("reset", "unknown-partition"),
    )

    call: str

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, dict(cls.errors)))

    def apply(self, state):
        return Refusal(dict(self.errors)[self.call])

    async def perform(self, run, state):
        mq = run.mq
        match self.call:
            case "configure":
                await mq.queues.configure(TOPIC, group=MAIN, key_concurrency=5, concurrency=state.partitions - 1)
            case "alter":
                await mq.topics.alter(TOPIC, queue_messages_max=5, priorities=7)
            case "create":
                await mq.topics.create(TOPIC, queues=True, results="1h", queue_messages_max=5)
            case "transaction":
                async with mq.atomic() as transaction:
                    for topic in (TOPIC, OUTPUTS, "absent"):
                        transaction.publish(topic, "0", key="a")
            case "schedule":
                await mq.schedules.put("report", TOPIC, "0", key="c", cron="* * * * *", priority=9)
            case "filter":
                await mq.groups.set_filter(MAIN, TOPIC, {"task": ["z", "*z"]})
            case "reset":
                await mq.groups.reset(MAIN, TOPIC, "latest", partitions=[0, 99])


STEPS = (Pause, Resume, Configure, SetFilter, Reset, DeleteGroup, Alter, Trim, RecreateTopic, InvalidCall)


def _rewind(state, group):
    for job, _ in state.views(group):
        if not job.deleted:
            job.views[group] = View(available_at=state.step_began)
    state.apply_filters()
