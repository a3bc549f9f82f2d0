"""Steps on delayed jobs and schedules."""

from datetime import UTC, datetime
from math import ceil, inf

from model.jobs.records import KEYS, MAIN, TOPIC, Job, Schedule
from model.states import Refusal, either
from model.steps import LONG_S, SHORT_S, Outage, Step, pick

SCHEDULE = "report"


class _TimerStep(Step):
    is_repeatable = True

    job: int
    as_job: bool = False  # through ``mq.jobs`` instead of ``mq.timers``

    @classmethod
    def draw(cls, chance, state, run):
        timer = pick(chance, state.timers)
        return timer and cls(timer.number, chance.random() < 0.5)

    def can_run(self, run):
        """Require a pending timer at first. A racing step may end it."""
        return super().can_run(run) and all(state.timer(self.job) for state in run.states)


class CancelTimer(_TimerStep):
    calls = ("Timers.cancel",)

    def apply(self, state):
        """The call can be repeated, unless the timer has a name. Two calls at once may both cancel that one."""
        if self.as_job and (refusal := state.refusal_for(MAIN, [self.job])):
            return refusal
        if timer := state.current_timer(self.job):
            state.cancel_timers([timer])
        elif state.job(self.job) or (self.job in state.timer_names and either()):
            return Refusal("timer-over")
        return None

    async def perform(self, run, state):
        timer_id = state.timer(self.job).timer_id
        if self.as_job:
            await run.mq.jobs.cancel(timer_id, group=MAIN)
        else:
            await run.mq.timers.cancel(timer_id)


class CancelByName(Step):
    """Cancel the timers of all keys that have a name."""

    calls = ("Timers.cancel",)
    weights = (0, 1)
    is_atomic = False
    is_repeatable = True

    name: str

    @classmethod
    def draw(cls, chance, state, run):
        timer = pick(chance, [timer for timer in state.timers if timer.timer_name])
        return timer and cls(timer.timer_name)

    def apply(self, state):
        if timers := [timer for timer in state.timers if timer.timer_name == self.name]:
            state.cancel_timers(timers)
        elif either():
            return Refusal("timer-over")
        return None

    async def perform(self, run, state):
        await run.mq.timers.cancel(self.name, topic=TOPIC)


class FireTimer(_TimerStep):
    calls = ("Timers.fire",)
    publishes = True

    def apply(self, state):
        if self.as_job and (refusal := state.refusal_for(MAIN)):
            return refusal
        if timer := state.current_timer(self.job):
            state.fire([timer])
        elif not state.job(self.job) or either():
            return Refusal("timer-over")
        return None

    async def perform(self, run, state):
        timer_id = state.timer(self.job).timer_id
        if self.as_job:
            await run.mq.jobs.run_now(timer_id, group=MAIN)
        else:
            await run.mq.timers.fire(timer_id)


class FireAllTimers(Step):
    calls = ("Timers.fire_all",)
    weights = (0, 0, 1)
    is_atomic = False
    is_repeatable = True
    publishes = True

    def applies(self, state):
        return bool(state.timers)

    def apply(self, state):
        state.fire(state.timers)

    async def perform(self, run, state):
        await run.mq.timers.fire_all(TOPIC)


class PutSchedule(Step):
    """Put a yearly schedule. If it is due ``soon``, its job has the number ``value``."""

    calls = ("Schedules.put",)
    weights = (0, 0, 0, 2)
    is_repeatable = True
    publishes = True

    value: int
    key: str = "a"
    soon: bool = False

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers), chance.choice(KEYS), chance.random() < 0.5)

    def applies(self, state):
        return not (self.soon and state.timers)  # the model does not know their order

    def can_meet(self, other, state):
        return not (self.soon and isinstance(other, Outage))  # a repeated call would be too late for this year

    def apply(self, state):
        due = ceil(state.step_began + SHORT_S) if self.soon else inf
        state.schedules[SCHEDULE] = Schedule(self.value, self.key, float(due))

    async def perform(self, run, state):
        wait_s = SHORT_S if self.soon else LONG_S
        due = datetime.fromtimestamp(ceil(state.step_began + wait_s), UTC)
        cron = f"{due.second} {due.minute} {due.hour} {due.day} {due.month} *"
        await run.mq.schedules.put(SCHEDULE, TOPIC, str(self.value), cron=cron, key=self.key, headers={"task": "x"})


class FireSchedule(Step):
    calls = ("Schedules.fire",)
    weights = (1,)
    publishes = True

    job: int

    @classmethod
    def draw(cls, chance, state, run):
        return cls(next(run.numbers))

    def applies(self, state):
        return SCHEDULE in state.schedules and "max_bytes" not in state.settings

    def apply(self, state):
        schedule = state.schedules[SCHEDULE]
        state.add(Job(self.job, schedule.value, schedule.key))

    async def perform(self, run, state):
        await run.mq.schedules.fire(SCHEDULE, TOPIC)


class DeleteSchedule(Step):
    calls = ("Schedules.delete",)
    weights = (1,)
    is_repeatable = True

    def applies(self, state):
        return SCHEDULE in state.schedules

    def apply(self, state):
        del state.schedules[SCHEDULE]

    async def perform(self, run, state):
        await run.mq.schedules.delete(SCHEDULE, TOPIC)


STEPS = (CancelTimer, CancelByName, FireTimer, FireAllTimers, PutSchedule, FireSchedule, DeleteSchedule)
