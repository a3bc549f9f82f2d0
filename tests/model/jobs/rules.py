"""What the manual promises for a topic with queues. The rule of each call is the ``apply`` of its step.

This module imports nothing from Corgi.
"""

from math import ceil, inf

from msgspec import field

from model.jobs.records import (
    ALL,
    ATTEMPTS,
    COROUTINE_KINDS,
    DEFAULT_ATTEMPTS,
    HOURLY,
    MAIN,
    OTHER,
    POLLER,
    RESULT_KINDS,
    Batch,
    Caller,
    Delivery,
    Group,
    Job,
    Schedule,
    View,
    Worker,
)
from model.states import Mismatch, Refusal, State, either, expect

EXPIRY_SLACK_S = 1.5
RATE_SLACK_S = 0.5
LOWER_PRIORITY_ONE_IN = 20
OVERTAKES_MAX = 8
TIMEOUT_SLACK_S = 0.02
DEAD_LETTER_S = 0.05  # a key waits until its dead letter is stored
SESSION_TIMEOUT_S = 10.0
RETURN_S = 61.0  # for which a new leader may put off that timeout


class JobModel(State, kw_only=True):
    log: list[Job] = field(default_factory=list)
    timers: list[Job] = field(default_factory=list)
    timer_names: dict[int, tuple[str, str | None]] = field(default_factory=dict)  # with keys; also of ended timers
    prepared: dict[int, Job] = field(default_factory=dict)
    schedules: dict[str, Schedule] = field(default_factory=dict)
    dedup_ids: dict[tuple[str, str | None], None] = field(default_factory=dict)  # with their keys, in order
    freed_ids: set[tuple[str, str | None]] = field(default_factory=set)  # during this step
    groups: dict[str, Group] = field(default_factory=dict)
    workers: dict[int, Worker] = field(default_factory=dict)
    callers: dict[int, Caller] = field(default_factory=dict)
    reuses_offsets: bool = False  # those of an earlier topic with its name, or of the cluster that it continues
    batches: dict[int, Batch] = field(default_factory=dict)
    batch_jobs: dict[int, tuple[int, ...]] = field(default_factory=dict)  # also of batches that have no callback left
    tasks: list[int] = field(default_factory=list)  # the jobs of TASKS
    owed_tasks: dict[str, list[int]] = field(default_factory=dict)  # by each consumer group that has attached there
    outputs: list[int] = field(default_factory=list)
    settings: dict[str, int] = field(default_factory=dict)
    altered_at: float = 0.0  # when the settings last changed
    sessions_may_lapse: bool = False  # during this step

    def __post_init__(self):
        for name in (MAIN, OTHER) if self.has("two_groups") else (MAIN,):
            self.groups.setdefault(name, Group())

    # Queries

    @property
    def attempts_max(self):
        return DEFAULT_ATTEMPTS if self.has("defaults") else ATTEMPTS

    def job(self, number):
        return next((job for job in self.log if job.number == number and not job.uncommitted), None)

    def timer(self, number):
        return next((job for job in self.timers if job.number == number), None)

    def current_timer(self, number):
        """Return the timer that a job's timer ID refers to. The ID of a named timer passes on to its replacement."""
        name = self.timer_names.get(number)
        return next((job for job in self.timers if (job.timer_name, job.key) == name), self.timer(number))

    def name_holder(self, key):
        """Return the job that holds the unique name for a key. It gives the name up with its first ending."""
        jobs = [job for job in (*self.timers, *self.log) if job.holds_name and not job.deleted]
        return next((job for job in jobs if job.key == key), None)

    def view(self, number, group):
        job = self.job(number)
        return job and job.views.get(group)

    def messages_of(self, number):
        """Return a job's newest message, and the earlier ones that a replay has continued."""
        return [job for job in self.log if number in (job.number, job.continued_by)]

    def open_views(self, number):
        """Return the views of a submitted job's messages that are not settled."""
        return [job.views[MAIN] for job in self.messages_of(number) if not job.views[MAIN].settled]

    def views(self, group):
        return [(job, job.views[group]) for job in self.log if not job.uncommitted]

    def unsettled(self, group):
        return [(job, view) for job, view in self.views(group) if not view.settled]

    def waiting(self, group):
        return [(job, view) for job, view in self.unsettled(group) if not view.holder]

    def running(self, group):
        return [(job, view) for job, view in self.views(group) if view.holder]

    def consumers(self, group):
        """Return the group's workers on this topic, by number."""
        return {number: one for number, one in self.workers.items() if one.group == group and one.kind != "elsewhere"}

    def is_request(self, job):
        return job.value in self.callers and self.callers[job.value].is_request

    def holder_kind(self, view):
        return "poller" if view.holder == POLLER else self.workers[view.holder].kind

    @property
    def has_open_transaction(self):
        return any(job.uncommitted for job in self.log)

    def identify(self, seen, group):
        """Return the job of a message. Copies have the same value, so a job is known by its ID once it was seen."""
        jobs = [job for job in self.log if job.id == seen.id]
        jobs = jobs or [job for job, _ in self.unsettled(group) if job.value == seen.value and not job.id]
        if not jobs:
            raise Mismatch("a job appears that is unpublished, repeated or settled", group, seen)
        job = jobs[0]
        for later in jobs[1:]:
            if not (job.views[group].may_end and either()):
                break
            self.settle(job, group, job.views[group].may_end)  # before it was ever seen
            job = later
        job.id = seen.id
        if seen.value is not None:
            expect("message", seen, (job.id, job.value, job.key, job.priority))
        return job

    def create_group(self, name, *, in_all_partitions=True):
        self.groups[name].exists = True
        self.groups[name].is_in_all_partitions |= in_all_partitions or self.partitions == 1

    def is_known(self, name):
        """Return whether the topic certainly has or names a consumer group. One in doubt may have left a trace."""
        group = self.groups[name]
        return group.exists or bool(group.filter) or self.has("cleanup") or (self.has("results") and name == MAIN)

    def refusal_for(self, name, timers=()):
        """Return the refusal of an action for one consumer group, which would cancel ``timers``, or None."""
        if not self.is_known(name) and either():
            return Refusal("unknown-group")
        others = [other for other in self.groups if other != name]
        if not timers or not others:
            return None
        is_everywhere = self.groups[others[0]].is_in_all_partitions or not self.groups[others[0]].exists
        return Refusal("invalid-argument") if (self.is_known(others[0]) and is_everywhere) or either() else None

    # Publishing and time

    def add(self, job):
        if job.due < inf:
            self.timers.append(job)
            return
        job.stored_at = job.stored_at or self.step_began
        job.stored_by = job.stored_by or self.step_began
        job.views = {name: View(available_at=self.step_began) for name in self.groups}
        self.log.append(job)
        self.apply_filters()

    def fire(self, timers):
        for job in sorted(timers, key=lambda timer: timer.due):
            self.timers.remove(job)
            if job.due <= self.now:  # its timestamp is its due time, unless it is fired early
                job.stored_at = job.stored_by = job.due
            job.due = inf
            self.add(job)

    def cancel_timers(self, timers):
        for job in list(timers):
            self.timers.remove(job)
            self.tell_caller(job.number, "cancelled")

    def deadlines(self):
        times = [one.due for one in (*self.timers, *self.schedules.values())]
        times += [caller.gives_up_at for caller in self.callers.values()]
        times += [job.expires for job in self.timers]
        for job in self.log:
            times.append(self.expiry_of(job))
            for view in job.views.values():
                times += (view.not_before, view.lease_ends)
        return times

    def advance(self):
        self.fire([job for job in self.timers if job.due <= self.now])
        for schedule in self.schedules.values():
            if schedule.due <= self.now:
                self.add(
                    Job(schedule.value, schedule.value, schedule.key, stored_at=schedule.due, stored_by=schedule.due)
                )
                schedule.due = inf
        for group in self.groups:
            for job, view in self.running(group):
                if view.lease_ends <= self.now:
                    self.finish(job, group, "retry")
            self._allow_expiry(group)
        for number, caller in self.callers.items():
            if caller.gives_up_at <= self.now:
                self._give_up(self.job(number), caller)

    def _give_up(self, job, caller):
        """Let a request time out, unless a limit or a filter has ended it since the last listing."""
        view = job.views[MAIN]
        if view.may_end and either():
            self.settle(job, MAIN, view.may_end)
            return
        caller.gives_up_at = inf
        caller.endings.append("timeout")
        for group in self.groups:
            self._allow_expiry(group)
        self.cancel(job, MAIN)

    def _is_overdue(self, job):
        """A request expires with its timeout, which its caller is told first."""
        caller = self.callers.get(job.number)
        expiry = self.expiry_of(job)
        return expiry <= self.now and not (caller and caller.gives_up_at == expiry)

    def expiry_of(self, job):
        return min(job.expires, job.stored_at + self._age_limit_s())

    def _age_limit_s(self):
        return self.settings.get("queue_age_ms", inf) / 1000

    def excess(self, group, *, counting_running=False):
        """Return the views of the oldest jobs of the queues that are too long."""
        limit = self.settings.get("queue_messages_max")
        if limit is None:
            return []
        queues = {}
        for job, view in self.unsettled(group) if counting_running else self.waiting(group):
            if job.key is not None:
                queues.setdefault((job.key, job.priority), []).append(view)
        return [view for views in queues.values() for view in views[:-limit] if not view.holder]

    def _allow_expiry(self, group):
        """A job expires when it is next in line, unless a worker has prefetched it. The model sees neither."""
        overdue = [view for job, view in self.waiting(group) if job.deleted or self._is_overdue(job)]
        for view in overdue + self.excess(group):
            view.may_end = view.may_end or "expired"

    def begin_step(self):
        super().begin_step()
        self.freed_ids.clear()
        self.sessions_may_lapse = False
        for job in self.log:
            for view in job.views.values():
                view.overtaken_by.clear()

    def change_leader(self):
        for group in self.groups.values():
            group.rates_since = self.now
            group.deliveries.clear()
            group.spent.add(ALL)

    def lose_sessions(self):
        self.sessions_may_lapse = True

    # Endings

    def apply_filters(self, *, to_backlog=False):
        """Settle new jobs that do not match. A first filter spares jobs that are in flight or wait for a retry."""
        for name, group in self.groups.items():
            may_be_spared = self.has_open_transaction or (to_backlog and self.consumers(name))
            for job, view in self.views(name) if group.filter else ():
                is_retrying = view.attempts or view.postponed or (view.suspect and view.listed_as_retrying)
                is_new = not (view.examined or view.settled or view.holder or is_retrying)
                if is_new and job.kind != group.filter and job.retried_for != name:
                    if may_be_spared:
                        if not view.may_end or either():
                            view.may_end = "filtered"
                        continue
                    self.remove(job, name, "filtered")
                view.examined = True

    def remove(self, job, group, ending):
        """Settle a job for an operator or a filter. Return False if it has ended in another way first."""
        view = job.views[group]
        if view.may_end not in ("", ending) and either():
            self.settle(job, group, view.may_end)
        if view.settled:
            return False
        self.settle(job, group, ending)
        return True

    def cancel(self, job, group):
        if not self.remove(job, group, "cancelled"):
            return False
        view = job.views[group]
        view.cancelled = bool(view.holder)
        return True

    def settle(self, job, group, ending):
        view = job.views[group]
        view.settled = True
        view.may_end = ""
        view.not_before = 0.0
        if ending == "expired" and self.has("expiry_letters") and not job.deleted:
            ending = "dead"
        if ending == "dead":
            self.groups[group].letters.append(job.number)
            self.groups[group].letters.sort()
            self.groups[group].rejected_at[job.key] = self.now
        if group == MAIN:
            job.holds_name = False
            self.tell_caller(job.number, ending)
            keeps_previous_ending = ending == "skipped" or (job.deleted and ending != "succeeded")
            if job.continued_by and not keeps_previous_ending:
                self.tell_caller(job.continued_by, ending)
            for batch in self.batches.values():
                if not batch.has_ended and all(map(self._has_ended_for_batch, batch.jobs)):
                    batch.has_ended = True
                    batch.succeeded = [number for number in batch.jobs if "succeeded" in self.callers[number].endings]

    def _has_ended_for_batch(self, number):
        """A batch waits again for a job without a result that was reopened."""
        endings = self.callers[number].endings
        return "succeeded" in endings or (bool(endings) and not self.open_views(number))

    def tell_caller(self, number, ending):
        if caller := self.callers.get(number):
            caller.endings.append(ending)
            is_concurrent = caller.ended_in_step == self.step_began and len(self.messages_of(number)) > 1
            if is_concurrent and len(caller.endings) > 2 and either():  # a listing does not show which ended first
                caller.endings[-2:] = reversed(caller.endings[-2:])
            caller.ended_in_step = self.step_began
            caller.gives_up_at = inf

    def reopen(self, job, group):
        """Deliver a job again, whatever the present filter is. A later first filter applies to it."""
        examined = job.views[group].examined or bool(self.groups[group].filter)
        job.views[group] = View(available_at=self.step_began, reopened=True, examined=examined)

    # Starting

    def obstacle(self, job, name):
        """Return why a job must not start now, or "" if it may."""
        view = job.views[name]
        group = self.groups[name]
        running = [other for other, _ in self.running(name)]
        if view.settled or view.holder:
            return "it is settled" if view.settled else "it is running"
        if view.not_before > self.now:
            return "its backoff has not ended"
        if group.paused & {ALL, job.key}:
            return "it is paused"
        neighbours = [other for other in running if other.partition == job.partition]
        if group.concurrency and len(neighbours) >= ceil(group.concurrency / self.partitions):
            return "its consumer group is at its limit"
        if job.key is None:
            return ""
        key_concurrency = group.limit_of(job.key, "key_concurrency")
        if sum(other.key == job.key for other in running) >= key_concurrency:
            return "its key is at its limit"
        if key_concurrency == 1 and any(not (one.may_end or one.reopened) for one in self._earlier(job, name)):
            return "an earlier job of its key is not settled"
        return ""

    def is_owed(self, job, name):
        """Return whether a job must start if a consumer has a free slot. This is the check "no stall"."""
        view = job.views[name]
        group = self.groups[name]
        running = [one for _, one in self.running(name)]
        if self.obstacle(job, name) or self.has_open_transaction:
            return False
        if job.key and group.limit_of(job.key, "key_rate") == HOURLY and group.spent & {ALL, job.key}:
            return False  # only a start uses a key's rate
        is_limit_exact = self.partitions == 1 and not self.consumers(name)  # prefetched jobs count too
        if group.concurrency and running and not is_limit_exact:
            return False
        if any(one.may_be_isolated and (one.holder or not one.settled) for _, one in self.views(name)):
            return False  # it waits for the jobs that its worker has taken, and the others wait for it
        if any(one.suspect for one in running) and any(one.may_run_alone for _, one in self.views(name)):
            return False  # suspects may run one at a time, and the others may wait in slots
        if job.key is None or group.limit_of(job.key, "key_concurrency") > 1:
            return True
        queue = [one for other, one in self.unsettled(name) if other.key == job.key]
        if view.reopened and any(one.not_before > self.now for one in queue):  # the queue waits for a later job
            return False
        return not self._earlier(job, name)

    def reader_of(self, job, group):
        readers = [number for number, one in self.consumers(group).items() if one.key and one.key == job.key]
        return max(readers, default=0)

    def start(self, seen, group, holder, attempt, lease_ends=inf):
        job = self.identify(seen, group)
        view = job.views[group]
        if obstacle := self.obstacle(job, group):
            raise Mismatch(f"a job starts although {obstacle}", group, job.number)
        expect("attempt", attempt, view.attempts + 1, group, job.number)
        asked_at = self.step_began if holder == POLLER else self.workers[holder].since
        delivered_after = max(asked_at, view.available_at, view.not_before)
        too_old_at = max(job.stored_by + self._age_limit_s(), self.altered_at)
        if min(job.expires, too_old_at) + EXPIRY_SLACK_S < delivered_after:
            raise Mismatch("an expired job is delivered", group, job.number)
        reader = self.reader_of(job, group)
        if reader not in (0, holder) and self.workers[reader].since < delivered_after:
            raise Mismatch("a job bypasses the reader of its queue", group, job.number)
        self._check_rates(self.groups[group], Delivery(job.key, delivered_after))
        self.groups[group].spent.add(job.key or "")
        if view.postponed:
            self._check_turns(job, group, holder)
        self._note_turn(job, group)
        view.holder = holder
        view.lease_ends = lease_ends
        view.may_end = ""

    def check_priority(self, name, delivered):
        """Lower priorities share one delivery in 20, so two polls in a row never pass over a more urgent job."""
        group = self.groups[name]
        urgent = [job for job, view in self.waiting(name) if job.priority > delivered and not view.may_end]
        has_passed_over = any(self.is_owed(job, name) for job in urgent)
        if has_passed_over and group.has_served_lower_priority:
            raise Mismatch("polls pass over a job of a higher priority", name)
        group.has_served_lower_priority = has_passed_over

    def _earlier(self, job, group):
        """Return the views of the unsettled jobs before this one that have its key and its priority."""
        earlier = []
        for other, view in self.unsettled(group):
            if other is job:
                break
            if (other.key, other.priority) == (job.key, job.priority):
                earlier.append(view)
        return earlier

    def _check_rates(self, group, delivery):
        """Check that the deliveries since any moment fit into the time since then."""
        if not (group.rate or group.has_key_rates) or delivery.not_before <= group.rates_since:
            return
        group.deliveries.append(delivery)
        recent = [one for one in group.deliveries if one.not_before >= delivery.not_before]
        elapsed_s = self.now - delivery.not_before + RATE_SLACK_S
        if group.rate and self.partitions == 1 and len(recent) > 1 + elapsed_s * group.rate:
            raise Mismatch("a consumer group exceeds its rate", len(recent), elapsed_s)
        of_key = [one for one in recent if one.key and one.key == delivery.key]
        key_rate = group.limit_of(delivery.key, "key_rate")
        if key_rate and len(of_key) > 1 + elapsed_s * key_rate:
            raise Mismatch("a key exceeds its rate", len(of_key), elapsed_s)

    def _check_turns(self, job, group, holder):
        """Check that a job which keeps postponing itself lets the others of its priority start."""
        if list(self.consumers(group)) != [holder] or self.workers[holder].key or self.groups[group].has_key_rates:
            return
        for other, view in self.waiting(group):
            if other.key and self.now < self.groups[group].rejected_at.get(other.key, -inf) + DEAD_LETTER_S:
                continue
            if self.partitions == 1 and other.priority == job.priority and other is not job:
                if self.is_owed(other, group) and not view.may_end:  # only the next listing shows whether it has ended
                    view.overtaken_by[job.number] = view.overtaken_by.get(job.number, 0) + 1
                if view.overtaken_by.get(job.number, 0) > OVERTAKES_MAX * self._deliveries_per_turn(other, group):
                    raise Mismatch("a postponed job starves another", group, job.number, other.number)

    def _deliveries_per_turn(self, job, group):
        """Return 1, or more for a job whose key is kept busy by a higher priority, which leaves it one in 20."""
        others = [other for other, _ in self.unsettled(group) if job.key and other.key == job.key]
        return LOWER_PRIORITY_ONE_IN if any(other.priority > job.priority for other in others) else 1

    def _note_turn(self, job, group):
        """Forget the overtakes that a job's start makes up for: its key has had a turn, and new jobs have moved up."""
        is_new = not (job.views[group].postponed or job.views[group].attempts)
        queue = [one for one in self.waiting(group) if (one[0].key, one[0].priority) == (job.key, job.priority)]
        numbers = {other.number for other, _ in self.unsettled(group) if other.key == job.key}
        for other, view in queue:
            if other is job or (is_new and not (view.postponed or view.attempts)):
                view.overtaken_by = {}
            else:
                view.overtaken_by = {number: count for number, count in view.overtaken_by.items() if number in numbers}

    # Verdicts

    def finish(self, job, group, verdict, wait_s=0.0):
        """End an attempt. The verdict on a job that was cancelled or purged meanwhile changes nothing."""
        view = job.views[group]
        kind = self.holder_kind(view)
        view.holder = 0
        view.lease_ends = inf
        view.cancelled = False
        view.has_no_receipt = False
        view.revoked = False
        view.times_out_at = inf
        view.available_at = self.step_began
        if view.settled or verdict == "release":
            return
        if verdict == "ack":
            self.settle(job, group, "succeeded" if kind in RESULT_KINDS else "no_result")
            if kind == "exactly_once":
                self.outputs.append(job.value)
        elif verdict == "postpone":
            view.postponed = True
            view.not_before = self.step_began + wait_s
        elif verdict in ("reject", "unencodable", "cyclic") or view.attempts + 1 >= self.attempts_max:
            self.settle(job, group, "dead")
        else:
            has_backoff = verdict == "raise" and self.has("defaults")
            view.not_before = self.now + 2.0**view.attempts if has_backoff else self.step_began + wait_s
            view.attempts += 1
            view.postponed = False

    def interrupt(self, job, group, *, is_stopping):
        """End an attempt that its worker has given up. Of the reasons that the manual has, two use an attempt."""
        view = job.views[group]
        worker = self.workers[view.holder]
        if view.cancelled or view.revoked or is_stopping:
            self.finish(job, group, "release")
        elif view.times_out_at <= self.now + TIMEOUT_SLACK_S:
            due_at = view.times_out_at + 2.0**view.attempts if self.has("defaults") else self.step_began
            self.finish(job, group, "retry", due_at - self.step_began)
        elif worker.is_cut_off:
            self._crash(job, group)
        elif self.sessions_may_lapse and self.ends_with_lease(job, group):
            self.finish(job, group, "release")
        else:
            raise Mismatch("a handler is interrupted without a reason", job.number)

    def ends_with_lease(self, job, group):
        """Return whether a running job is cancelled when its lease lapses: a coroutine that handles a key."""
        kind = self.holder_kind(job.views[group])
        if kind == "batches":  # the model does not know which jobs share a list
            return True
        return kind in COROUTINE_KINDS and job.key is not None

    def leave(self, number, *, killed=False):
        """Remove a worker. Its started jobs can use an attempt only if it has died."""
        group = self.workers[number].group
        for job, view in self.running(group):
            if view.holder == number and killed:
                self._crash(job, group)
            elif view.holder == number:
                self.finish(job, group, "release")
        if killed:
            self.suspect_all(group)
        del self.workers[number]

    def suspect_all(self, group):
        """Note the end of a worker's session. It may have started any job."""
        for _, view in self.waiting(group):
            view.suspect = True
        self.groups[group].spent.add(ALL)

    def _crash(self, job, group):
        """Only a crash in isolation uses an attempt. The leader may know of fewer crashes, because it forgets them."""
        view = job.views[group]
        verdict = "retry" if view.may_be_isolated and either() else "release"
        view.crashes += 1
        view.suspect = True
        self.finish(job, group, verdict)

    def move_to_another_cluster(self):
        self.reuses_offsets = True
        for caller in self.callers.values():
            caller.has_only_id = True

    def note_death(self, group, moved):
        """Note a worker's death. If leaders have ``moved`` meanwhile, they wait for its session."""
        if moved:
            self.groups[group].absent_until = self.now + RETURN_S + SESSION_TIMEOUT_S
