"""Steps with which an operator cancels, expedites, purges and repeats jobs."""

from itertools import count

from model.jobs.records import KEYS, MAIN, POLLER, TOPIC, Job, View
from model.states import Refusal, either
from model.steps import Step, pick

FIRST_COPY = 100_000  # of the numbers for retried copies


class GroupStep(Step, kw_only=True):
    """A call for one consumer group, in all partitions."""

    is_atomic = False
    is_repeatable = True
    needs_group = False  # it is refused for a consumer group that does not exist

    group: str = MAIN

    @classmethod
    def draw(cls, chance, state, run):
        return cls(group=pick(chance, state.groups))

    def applies(self, state):
        return self.group in state.groups


class _JobStep(GroupStep):
    is_atomic = True

    job: int

    @classmethod
    def draw(cls, chance, state, run):
        group = pick(chance, state.groups)
        views = state.views(group)
        job = pick(chance, [job for job, view in views if cls.suits(view) or chance.random() < 0.1])
        return job and cls(job.number, group=group)

    @staticmethod
    def suits(view):
        return not view.settled

    def applies(self, state):
        job = state.job(self.job)
        return super().applies(state) and job and job.id and not job.deleted


class Cancel(_JobStep):
    calls = ("Jobs.cancel",)
    needs_group = True
    weights = (0, 1, 2, 4)

    def apply(self, state):
        """Return whether the job was running."""
        if refusal := state.refusal_for(self.group):
            return refusal
        view = state.view(self.job, self.group)
        if state.cancel(state.job(self.job), self.group):
            return bool(view.holder)
        return Refusal("job-over")

    async def perform(self, run, state):
        return (await run.mq.jobs.cancel(state.job(self.job).id, group=self.group)).running


class CancelSubmitted(Step):
    calls = ("SubmittedJob.cancel",)
    is_repeatable = True

    job: int

    @classmethod
    def draw(cls, chance, state, run):
        return cls(pick(chance, run.handles))

    def applies(self, state):
        has_handle = self.job in state.callers and not state.callers[self.job].has_no_handle
        return has_handle and bool(state.timer(self.job) or state.job(self.job))

    def apply(self, state):
        if timer := state.timer(self.job):
            state.cancel_timers([timer])
            return True
        return sum(state.cancel(job, MAIN) for job in state.messages_of(self.job)) > 0

    async def perform(self, run, state):
        return await run.handles[self.job].cancel()


class CancelAll(GroupStep):
    """Cancel the waiting and the delayed tasks of one name."""

    calls = ("Jobs.cancel_all",)
    needs_group = True
    counts = True
    weights = (0, 0, 1)

    def apply(self, state):
        timers = [job for job in state.timers if job.kind == "y"]
        if refusal := state.refusal_for(self.group, timers):
            return refusal
        state.cancel_timers(timers)
        jobs = [job for job, _ in state.waiting(self.group) if job.kind == "y"]
        return len(timers) + sum(state.cancel(job, self.group) for job in jobs)

    async def perform(self, run, state):
        return await run.mq.jobs.cancel_all(TOPIC, group=self.group, task_name="y")


class RunNow(_JobStep):
    calls = ("Jobs.run_now",)
    needs_group = True

    @staticmethod
    def suits(view):
        return view.not_before

    def apply(self, state):
        if refusal := state.refusal_for(self.group):
            return refusal
        view = state.view(self.job, self.group)
        if view.settled or (view.may_end and either()):
            return Refusal("job-over")
        view.not_before = 0.0
        return None

    async def perform(self, run, state):
        await run.mq.jobs.run_now(state.job(self.job).id, group=self.group)


class RunAllNow(GroupStep):
    calls = ("Jobs.run_all_now",)
    needs_group = True
    publishes = True

    def applies(self, state):
        return super().applies(state) and any(view.not_before for _, view in state.waiting(self.group))

    def apply(self, state):
        if refusal := state.refusal_for(self.group):
            return refusal
        for _, view in state.waiting(self.group):
            view.not_before = 0.0
        state.fire(state.timers)
        return None

    async def perform(self, run, state):
        await run.mq.jobs.run_all_now(TOPIC, group=self.group)


class Purge(GroupStep):
    calls = ("Queues.purge",)
    needs_group = True
    counts = True

    key: str = "a"

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice(KEYS), group=pick(chance, state.groups))

    def apply(self, state):
        if refusal := state.refusal_for(self.group):
            return refusal
        return _purge(state, self.group, [job for job, _ in state.unsettled(self.group) if job.key == self.key])

    async def perform(self, run, state):
        return await run.mq.queues.purge(TOPIC, self.key, group=self.group)


class PurgeAll(GroupStep):
    calls = ("Queues.purge_all",)
    needs_group = True
    counts = True
    weights = (0, 0, 1)

    delayed: bool = False

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.random() < 0.5, group=pick(chance, state.groups))

    def apply(self, state):
        timers = list(state.timers) if self.delayed else []
        if refusal := state.refusal_for(self.group, timers):
            return refusal
        state.cancel_timers(timers)
        jobs = [job for job, view in state.unsettled(self.group) if view.holder in (0, POLLER)]
        return len(timers) + _purge(state, self.group, jobs)

    async def perform(self, run, state):
        return await run.mq.queues.purge_all(TOPIC, group=self.group, delayed=self.delayed)


class Reopen(_JobStep):
    calls = ("Queues.reopen",)
    needs_group = True
    weights = (0, 0, 1)
    is_repeatable = False

    @staticmethod
    def suits(view):
        return view.settled

    def applies(self, state):
        return super().applies(state) and not state.has("cleanup") and _has_ended(state.view(self.job, self.group))

    def apply(self, state):
        if refusal := state.refusal_for(self.group):
            return refusal
        state.reopen(state.job(self.job), self.group)
        return None

    async def perform(self, run, state):
        partition, offset = map(int, state.job(self.job).id.removeprefix(f"{TOPIC}/").split("@"))
        await run.mq.queues.reopen(TOPIC, partition, [offset], group=self.group)


class _LetterStep(GroupStep):
    weights = (0, 2, 4)
    is_atomic = True

    job: int

    @classmethod
    def draw(cls, chance, state, run):
        group = pick(chance, state.groups)
        return cls(pick(chance, state.groups[group].letters), group=group)

    def applies(self, state):
        if not super().applies(state) or self.job not in state.groups[self.group].letters:
            return False
        if self.group == MAIN and state.job(self.job).continued_by:  # the job would have two copies at once
            return False
        values = [state.job(number).value for number in state.groups[self.group].letters]
        return values.count(state.job(self.job).value) == 1

    def apply(self, state):
        state.groups[self.group].letters.remove(self.job)
        return 1

    async def perform(self, run, state):
        letters = run.mq.dead_letters(TOPIC, group=self.group)
        value = state.job(self.job).value
        return (await self.call(letters, lambda letter: int(letter.value) == value)).resolved


class DropLetter(_LetterStep):
    calls = ("DeadLetters.drop",)
    weights = (0, 1)

    def call(self, letters, select):
        return letters.drop(select)


class RetryLetter(_LetterStep):
    """The job continues for this consumer group, whatever its filter is now. If it cannot run, its letter remains."""

    calls = ("DeadLetters.retry",)
    publishes = True

    def applies(self, state):
        if not super().applies(state) or not _has_ended(state.view(self.job, self.group)):
            return False
        return not (state.has("cleanup") and "max_bytes" in state.settings)

    def apply(self, state):
        job = state.job(self.job)
        if state.has("cleanup"):
            return self._publish_copy(state, job)
        if job.deleted or state.expiry_of(job) <= state.now:
            return 0
        state.reopen(job, self.group)
        return super().apply(state)

    def call(self, letters, select):
        return letters.retry(select)

    def _publish_copy(self, state, job):
        taken = {one.number for one in state.log}  # an aborted transaction shortens the log
        number = next(one for one in count(FIRST_COPY + len(state.log)) if one not in taken)
        copy = Job(
            number, job.value, job.key, job.kind, job.priority, stored_at=state.step_began, stored_by=state.step_began
        )
        if state.is_request(job):
            copy.expires = job.expires
        if copy.expires <= state.now:
            return 0
        resolved = super().apply(state)
        if self.group == MAIN:
            _exchange_numbers(state, job, copy)
        copy.views = {group: View(settled=True) for group in state.groups}
        copy.retried_for = self.group
        state.log.append(copy)
        state.reopen(copy, self.group)
        return resolved


class ReplayLetter(_LetterStep):
    """Every consumer group gets a new job, without an expiry time."""

    calls = ("DeadLetters.replay",)
    publishes = True

    copy: int

    @classmethod
    def draw(cls, chance, state, run):
        group = pick(chance, state.groups)
        return cls(pick(chance, state.groups[group].letters), next(run.numbers), group=group)

    def applies(self, state):
        return super().applies(state) and "max_bytes" not in state.settings

    def apply(self, state):
        job = state.job(self.job)
        copy = Job(self.copy, job.value, job.key, job.kind, job.priority)
        resolved = super().apply(state)
        if self.group == MAIN and self.job in state.callers:  # its caller follows the copy
            _exchange_numbers(state, job, copy)
            job.continued_by = copy.number
        state.add(copy)
        return resolved

    def call(self, letters, select):
        return letters.replay(select)


STEPS = (
    Cancel, CancelSubmitted, CancelAll, RunNow, RunAllNow, Purge, PurgeAll, Reopen, DropLetter, RetryLetter,
    ReplayLetter,
)  # fmt: skip


def _exchange_numbers(state, job, copy):
    job.number, copy.number = copy.number, job.number
    for group in state.groups.values():
        group.letters = [job.number if number == copy.number else number for number in group.letters]


def _has_ended(view):
    return view.settled and not view.holder


def _purge(state, group, jobs):
    """Settle jobs, and count those without a timed lease."""
    purged = [job for job in jobs if state.remove(job, group, "purged")]
    return sum(job.views[group].holder != POLLER for job in purged)
