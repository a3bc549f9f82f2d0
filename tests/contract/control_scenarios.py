"""One cell of the matrix of controls, as a scenario. It steers a task by its ID, and asks its framework.

A bystander in the same state shows that a control for one task affects no other.
"""

from collections.abc import Callable
from functools import partial

from apps.contract_terms import HOUR_S
from contract_controls import EFFECTS, FRAMEWORKS, LISTED_AS, REASONS, Control, Effect, State
from contract_fleet import Fleet, Team, pause

import corgi
from corgi.base.topics.part_names import default_ended_topic
from corgi.contrib.jobs import GROUP

BLOCKERS = ("first-held", "second-held")
SUFFIXES = {State.RETRYING: "-flaky", State.RUNNING: "-held", State.FAILING: "-flaky-held"}
EXPIRY_S = 2.5  # longer than two checks of the limits


def scenario_of(state: State, control: Control) -> Callable[[Fleet], None]:
    def scenario(fleet: Fleet) -> None:
        fleet.each(
            lambda team: state in FRAMEWORKS[team.driver.prefix].absent or Cell(fleet, team, state, control).play()
        )

    scenario.__name__ = f"{control.name}_{state.name}".lower()
    return scenario


class Cell:
    def __init__(self, fleet: Fleet, team: Team, state: State, control: Control) -> None:
        self._ask = fleet.ask
        self._team = team
        self._state = state
        self._control = control
        self._target = f"target{SUFFIXES.get(state, '')}"
        self._bystander = f"bystander{SUFFIXES.get(state, '')}"
        self._names = (self._target, self._bystander)

    def play(self) -> None:
        team = self._team
        effect = EFFECTS[self._state, self._control]
        is_for_all = self._control in (Control.PURGE, Control.EXPIRE)
        effects = {self._target: effect, self._bystander: effect if is_for_all else Effect.NONE}
        self._arrange()
        starts_before = team.starts()
        assert self._apply() == ("job-over" if effect is Effect.REFUSED else None)
        for name in self._names:
            self._check_at_once(name, effects[name])
        self._let_finish([name for name in self._names if effects[name] is Effect.NONE])
        for name in self._names:
            if effects[name] in (Effect.ENDS, Effect.NOT_RETRIED):
                self._check_ended(name)
                assert team.starts()[name] == starts_before[name], f"{name} has started again"
            else:
                team.until(f"{name} had a result", partial(team.outcome, name))
                assert team.outcome(name) == "done"
                assert team.starts()[name] == 1 + ("flaky" in name)
        assert not team.dead_letters()

    def _arrange(self) -> None:
        team = self._team
        team.until("the worker had asked for end notices", self._has_end_notices)
        if self._state is State.READY:
            team.control("pause")
        if self._state is State.PREFETCHED:
            team.send(*BLOCKERS)
            team.until("the slots were full", lambda: len(team.starts()) == len(BLOCKERS))
            team.until("their starts were reported", lambda: len(self._list(state="running")) == len(BLOCKERS))
        team.send(*self._names, **({"delay_s": HOUR_S} if self._state is State.DELAYED else {}))
        for name in self._names:
            team.until(f"{name} {self._state.value}", partial(self._is_in_state, name))
        if (listed_as := LISTED_AS[self._state]) is not None:
            _, task_name = team.identity(self._target)
            named = self._list(state=listed_as, task_name=task_name)
            assert {job.task_id for job in named} == {team.identity(name)[0] for name in self._names}
            assert not self._list(state=listed_as, task_name="another")
        if listed_as == "running":
            assert team.stats().running == len(self._names)

    def _apply(self) -> str | None:
        """Return the code of the control's error, if any."""
        team = self._team
        if self._control is Control.PURGE:
            team.control("purge_all")
        elif self._control is Control.EXPIRE:
            self._ask(lambda mq: mq.topics.alter(team.topic, queue_age_ms=1))
            if EFFECTS[self._state, self._control] is Effect.ENDS:
                team.until("the tasks had expired", lambda: not team.stats().ready)
            else:
                pause(EXPIRY_S)
            self._ask(lambda mq: mq.topics.alter(team.topic, queue_age_ms=None))
            pause(EXPIRY_S / 2)  # until the next check lifts the limit
        else:
            try:
                self._steer(self._control.name.lower(), self._target)
            except corgi.CorgiError as error:
                return error.code
        return None

    def _check_at_once(self, name: str, effect: Effect) -> None:
        """Check a task while the queue is still paused, or the worker's slots are still full."""
        if effect is Effect.ENDS:
            self._check_ended(name)
        elif effect in (Effect.NONE, Effect.REFUSED):
            self._team.until(f"{name} still {self._state.value}", partial(self._is_in_state, name))
            assert not any(job.cancelled for job in self._jobs_of(name))
            assert self._team.outcome(name) == ("done" if self._state is State.FINISHED else None)
        elif effect is not Effect.STARTS:
            assert [(job.state, job.cancelled) for job in self._jobs_of(name)] == [("running", True)]
            assert self._team.outcome(name) is None

    def _let_finish(self, unaffected: list[str]) -> None:
        team = self._team
        team.release(*team.sent)
        if self._state is State.READY:
            team.control("resume")
        if LISTED_AS[self._state] == "delayed":
            for name in unaffected:
                self._steer("run_now", name)
        team.until("the queue was empty", lambda: self._is_empty() and self._is_empty())

    def _check_ended(self, name: str) -> None:
        team = self._team
        team.until(f"{name} had an outcome", partial(team.outcome, name))
        outcome = team.outcome(name)
        for word in (*FRAMEWORKS[team.driver.prefix].ended, REASONS[self._control]):
            assert word in outcome, f"the outcome of {name} is {outcome}"
        team.until(f"the framework's hook had seen {name}", lambda: name in team.endings())

    def _is_in_state(self, name: str) -> bool:
        jobs = self._jobs_of(name)
        if self._state is State.FINISHED:
            return not jobs and self._team.outcome(name) is not None
        if [job.state for job in jobs] != [LISTED_AS[self._state]]:
            return False
        if self._state is State.RETRYING:
            return bool(jobs[0].error)
        return self._state is not State.PREFETCHED or bool(jobs[0].worker)

    def _is_empty(self) -> bool:
        stats = self._team.stats()
        return not stats.unsettled + stats.delayed

    def _has_end_notices(self) -> bool:
        async def check(mq: corgi.Corgi) -> bool:
            return default_ended_topic(self._team.topic) in [topic.name for topic in await mq.topics.list()]

        return self._ask(check)

    def _steer(self, method: str, name: str) -> None:
        task_id, _ = self._team.identity(name)
        self._ask(lambda mq: getattr(mq.jobs, method)(task_id, group=GROUP, topic=self._team.topic))

    def _jobs_of(self, name: str) -> list[corgi.Job]:
        return self._list(task_id=self._team.identity(name)[0])

    def _list(self, **filters: str) -> list[corgi.Job]:
        return self._ask(lambda mq: mq.jobs.list(self._team.topic, group=GROUP, **{"state": None, **filters})).items
