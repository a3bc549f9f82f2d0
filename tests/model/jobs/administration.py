"""Steps that configure, reset and delete consumer groups and the topic."""

import asyncio
from itertools import takewhile

from model.jobs.publishing import Publish
from model.jobs.records import ALL, HOURLY, KEYS, MAIN, OUTPUTS, POLLER, TASKS, TOPIC, Group, View, rate_text
from model.jobs.steering import GroupStep
from model.states import Refusal, either
from model.steps import SHORT_S, Step, pick

LIMITS = {"key_concurrency": (2, 3), "concurrency": (3, 6), "key_rate": (4, HOURLY), "rate": (5,)}
OWN_LIMITS = {"key_concurrency": (1, 2, 3), "key_rate": (4, HOURLY)}
HEARD_S = 0.2  # until the workers have heard of a reset
RETENTION_S = 4.0
CLEANUP_S = 6.0  # for a round of cleanup
RETENTION_CHECKS_S = 2.5  # for the check of each second, and the dead letters
SETTINGS = {"queue_messages_max": (1, 2), "queue_age_ms": (int(SHORT_S * 1000),), "max_bytes": (1,)}


class CreateGroup(GroupStep):
    calls = ("Groups.create",)
    weights = (1, 2)

    def applies(self, state):
        return super().applies(state) and not state.groups[self.group].is_in_all_partitions

    def apply(self, state):
        state.create_group(self.group)

    async def perform(self, run, state):
        await run.mq.groups.create(self.group, TOPIC)


class Pause(GroupStep):
    calls = ("Queues.pause",)
    needs_group = True

    key: str = ALL

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice((ALL, *KEYS)), group=pick(chance, state.groups))

    def apply(self, state):
        if refusal := state.refusal_for(self.group):
            return refusal
        state.create_group(self.group, in_all_partitions=self.key == ALL)
        state.groups[self.group].paused.add(self.key)
        return None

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
        if refusal := state.refusal_for(self.group):
            return refusal
        state.groups[self.group].paused.discard(self.key)
        return None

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
        if not group.has_key_rates:
            group.spent.clear()
        setattr(group, self.limit, self.value or getattr(Group(), self.limit))
        group.has_given_up_order |= group.key_concurrency > 1
        group.rates_since = state.step_began
        group.deliveries.clear()

    async def perform(self, run, state):
        value = rate_text(self.value) if self.limit.endswith("rate") else self.value
        await run.mq.queues.configure(TOPIC, group=self.group, **{self.limit: value})


class ConfigureKey(GroupStep):
    """Give one key a limit of its own, or with None the general one again."""

    calls = ("Queues.configure",)
    weights = (0, 0, 2, 4)

    key: str
    limit: str
    value: float | None

    @classmethod
    def draw(cls, chance, state, run):
        group, key, limit = pick(chance, state.groups), chance.choice(KEYS), chance.choice(list(OWN_LIMITS))
        present = state.groups[group].own_limits.get((key, limit))
        values = [value for value in (*OWN_LIMITS[limit], None) if value != present]
        return cls(key, limit, chance.choice(values), group=group)

    def apply(self, state):
        group = state.groups[self.group]
        state.create_group(self.group, in_all_partitions=False)
        if not group.has_key_rates:
            group.spent.clear()
        group.own_limits.pop((self.key, self.limit), None)
        if self.value:
            group.own_limits[self.key, self.limit] = self.value
        group.has_given_up_order |= group.limit_of(self.key, "key_concurrency") > 1
        group.rates_since = state.step_began
        group.deliveries.clear()

    async def perform(self, run, state):
        value = rate_text(self.value) if self.limit.endswith("rate") else self.value
        await run.mq.queues.configure(TOPIC, group=self.group, key=self.key, **{self.limit: value})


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
        if not super().applies(state) or not state.groups[self.group].exists:
            return False
        workers = state.consumers(self.group).values()
        may_start = any(not state.obstacle(job, self.group) for job, _ in state.waiting(self.group))
        if may_start and workers and state.partitions > 1:  # in a slot that the reset of another partition has freed
            return False
        return not any(worker.key for worker in workers) and not (state.has("cleanup") and self.to == "earliest")

    def can_meet(self, other, state):
        """A verdict or a start at the moment of a reset may count or not, in each partition."""
        return not state.consumers(self.group) and not state.running(self.group)

    def apply(self, state):
        """Timed leases end at once. A worker keeps its keys until it has heard of the reset."""
        holders = [(job, view.holder, view.cancelled) for job, view in state.running(self.group)]
        if self.to == "earliest":
            _rewind(state, self.group)
        else:
            for job, _ in state.unsettled(self.group):
                state.remove(job, self.group, "skipped")
        for job, holder, cancelled in holders:
            view = job.views[self.group]
            view.holder, view.cancelled, view.revoked = holder, cancelled, True
            if holder == POLLER:
                state.finish(job, self.group, "release")

    async def perform(self, run, state):
        if not state.running(self.group):
            await run.mq.groups.reset(self.group, TOPIC, self.to)
            return
        run.resetting = self.group
        await run.mq.groups.reset(self.group, TOPIC, self.to)
        await asyncio.sleep(HEARD_S)
        run.report_abandoned_jobs()
        run.resetting = None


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
    """Delete all stored messages, while no worker has prefetched any. Those that are not settled expire."""

    calls = ("Topics.trim",)
    weights = (0, 0, 1)
    is_atomic = False
    is_repeatable = True

    def applies(self, state):
        return bool(state.log) and not state.has_open_transaction and not _may_have_prefetched(state)

    def can_meet(self, other, state):
        return not any(map(state.running, state.groups))

    def apply(self, state):
        for job in state.log:
            for group, view in job.views.items():
                if view.may_end == "expired" and state.has("expiry_letters") and not job.deleted and either():
                    state.settle(job, group, "expired")  # just before the trim, so it has a dead letter
            job.deleted = True
            for group, view in job.views.items():
                state.remove(job, group, "expired")
                if view.holder == POLLER and not state.has("share_groups"):  # a member's lock keeps the key
                    state.finish(job, group, "release")

    async def perform(self, run, state):
        await run.mq.topics.trim(TOPIC, "latest")


class Retain(Step):
    """Publish a job, and set ``retention_ms`` for a moment, so that it deletes all messages but that one."""

    weights = (0, 0, 1, 2)
    duration_s = RETENTION_S + RETENTION_CHECKS_S + 2
    can_overlap = False

    job: int

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers))

    def applies(self, state):
        if _may_have_prefetched(state):
            return False
        if state.has("expiry_letters") and not all(_gets_letters(state, group) for group in state.groups):
            return False
        if state.partitions > 1 and any(_holds_retention(state, job) for job in state.log):
            return False  # the model does not know the partition of every job
        return bool(state.log) and not state.has_open_transaction and not state.settings

    async def execute(self, run, state):
        await asyncio.sleep(RETENTION_S + 0.5)
        await Publish(self.job, "r").execute(run, state)
        await super().execute(run, state)

    def apply(self, state):
        old = [job for job in state.log if job.number != self.job]
        if state.has("expiry_letters"):
            _expire_waiting(state, old)
        for job in takewhile(lambda job: not _holds_retention(state, job), old):
            job.deleted = True
            for group in state.groups:
                state.remove(job, group, "expired")  # one that is running still occupies its key

    async def perform(self, run, state):
        await run.mq.topics.alter(TOPIC, retention_ms=int(RETENTION_S * 1000))
        await asyncio.sleep(RETENTION_CHECKS_S)
        await run.mq.topics.alter(TOPIC, retention_ms=None)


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


class RunTasks(Step):
    """Submit a job to TASKS, and let one consumer group finish its backlog there. Cleanup then gets its turn.

    A group receives every job since it first attached. Of the earlier ones, cleanup may have deleted any.
    """

    weights = (0, 0, 0, 2)
    duration_s = CLEANUP_S + 4
    can_overlap = False

    job: int
    group: str = "workers"

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers), chance.choice(("workers", "workers", "reports")))

    def apply(self, state):
        state.tasks.append(self.job)
        for owed in state.owed_tasks.values():
            owed.append(self.job)
        owed = state.owed_tasks.get(self.group, state.tasks if self.group == "workers" else [self.job])
        state.owed_tasks[self.group] = []
        return tuple(owed)

    async def perform(self, run, state):
        await run.mq.topics.create(TASKS, kind="tasks", min_compaction_lag_ms=0, exist_ok=True)
        await run.mq.publish(TASKS, str(self.job))
        seen = []
        await run.mq.run(lambda message: seen.append(int(message.value)), TASKS, group=self.group, until_idle=True)
        await asyncio.sleep(CLEANUP_S)
        is_new = self.group != "workers" and self.group not in state.owed_tasks
        return tuple(sorted([job for job in seen if not is_new or job == self.job]))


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
        ("purge", "unknown-group"),
        ("kind", "topic-exists"),
        ("debounce", "invalid-argument"),
    )

    call: str

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, dict(cls.errors)))

    def applies(self, state):
        """Otherwise a submit without a key is invalid for another reason too."""
        return self.call != "debounce" or (state.has("keyless") and state.has("results"))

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
            case "purge":
                await mq.queues.purge_all(TOPIC, group="misspelt")
            case "kind":
                await mq.topics.create(TOPIC, kind="table", exist_ok=True)
            case "debounce":  # with an argument, it needs a key or a timer_id
                await mq.submit(TOPIC, "0", debounce="1s")


STEPS = (
    CreateGroup, Pause, Resume, Configure, ConfigureKey, SetFilter, Reset, DeleteGroup, Alter, Trim, Retain,
    RecreateTopic, RunTasks, InvalidCall,
)  # fmt: skip


def _may_have_prefetched(state):
    """A worker still runs a deleted job that it has prefetched, and the model does not see those."""
    return any(state.consumers(group) and state.waiting(group) for group in state.groups)


def _gets_letters(state, group):
    """A consumer group gets the letters of retention where it has started, or everywhere if the topic protects it."""
    is_declared = state.has("cleanup") or (state.has("results") and group == MAIN)
    return state.groups[group].is_in_all_partitions or (is_declared and state.has("letters_before_start"))


def _holds_retention(state, job):
    """Retention waits for a timed lease, and with ``queue_dead_letters`` for any unsettled job in flight."""
    held = [view for view in job.views.values() if view.holder]
    return any(view.holder == POLLER or (state.has("expiry_letters") and not view.settled) for view in held)


def _expire_waiting(state, jobs):
    for job in jobs:
        for name, view in job.views.items():
            if not view.holder:
                state.remove(job, name, "expired")


def _rewind(state, group):
    for job, _ in state.views(group):
        if not job.deleted:
            job.views[group] = View(available_at=state.step_began)
    state.apply_filters()
