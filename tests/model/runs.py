"""Running a program: each step is applied to the product and the model, which must then come to agree."""

import asyncio
import itertools
import logging
from abc import ABC, abstractmethod
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from random import Random

import corgi
from model.states import UNAVAILABLE, UNKNOWN_OUTCOME, Mismatch, PossibleStates, Refusal, Stall, TooManyStates
from model.steps import Wait, near_deadlines
from model.virtual_site import VirtualSite

STEPS = 40
THOROUGH_EVERY = 5
FIRST_PAUSE_S = 0.15  # workers report their starts every 100 ms
PAUSE_MAX_S = 2.0
DRAWS_MAX = 200  # for one step
THEMED_SHARE = 0.3  # of the seeds
THEME_WEIGHT = 14
DEFAULTS_SHARE = 0.6  # of the seeds, whose consumers pass no option for their start, their retries or their results
IN_DOUBT_CODES = ("timeout", "no-quorum", "outcome-unknown")  # no fault here may cause one of the manual's exceptions
# The share of the seeds that have each feature of the cluster.
SITE_FEATURES = {"three_nodes": 0.15, "small_limits": 0.5, "chunks": 0.3, "objects": 0.15}


@dataclass(frozen=True)
class Program:
    seed: int = 1
    features: frozenset = frozenset()
    partitions: int = 1
    steps: tuple = ()


class Run(ABC):
    """One execution of a program. A subclass connects one model to the product.

    Attributes:
        taken: The steps that have begun.
        failure: The first Mismatch, or None.
        is_conclusive: False if the program was given up because the manual allows too many outcomes.
    """

    model = None  # a subclass of State
    features = ()
    step_kinds = ()
    themes = ((),)  # features and kinds of step that belong together, but would rarely meet by chance
    lag_s = 0.1  # for which a listing may still be wrong after the first pause
    stall_s = 1.5  # a busy worker keeps its prefetched messages for 0.4 s, or if it expects to start them, for 1.4 s
    repeated_call_errors = ()  # the refusals of a call whose first attempt has succeeded unnoticed

    def __init__(self, program, make_site=VirtualSite):
        self.site = make_site(program)
        self.program = program = self.site.program  # with the features that the site has
        initial = self.model(features=program.features, partitions=program.partitions)
        self.states = PossibleStates(initial, self.site.now)
        self.numbers = itertools.count(1)
        self.transcript = []
        self.taken = []
        self.failure = None
        self.is_conclusive = True
        self.is_disturbed = False
        self.disturbed_at = -inf  # the end of the latest fault
        self._leader_epochs = {}
        self._events = 0
        self._stopped_s = 0.0  # the length of the faults by which the pending leases and backoffs may be late
        self._needs_thorough_check = False
        self._is_over = False
        self._tasks = []

    @classmethod
    def check(cls, *steps, seed=1, features=(), partitions=1, make_site=VirtualSite):
        """Run these steps, and raise Mismatch if the product does not follow the model."""
        run = cls.replay(Program(seed, frozenset(features), partitions, steps), make_site)
        if run.failure:
            run.failure.add_note("\n".join(run.transcript))
            raise run.failure
        assert run.is_conclusive
        assert run.taken == list(steps), "a step does not apply"
        return run

    @classmethod
    def replay(cls, program, make_site=VirtualSite):
        run = cls(program, make_site)
        run._execute(program.steps)
        return run

    @classmethod
    def explore(cls, seed, avoids, *, length=STEPS, forced=(), without=(), opening=(), make_site=VirtualSite):
        """Run the program of a seed, which turns a random half of the features and the kinds of step on.

        ``avoids(step, state)`` rejects steps. ``forced`` and ``without`` name features and kinds of step.
        The steps of ``opening`` come first.
        """

        def chance_of(name):  # a new feature or step does not change the choice of the others
            return Random(f"{seed}/{name}")

        theme = cls.theme_of(seed)
        shares = SITE_FEATURES | dict.fromkeys(cls.features, 0.5) | {"defaults": DEFAULTS_SHARE}
        shares |= {name: 1.0 for name in shares if name in theme}
        features = {name for name, share in shares.items() if name in forced or chance_of(name).random() < share}
        partitions = chance_of("partitions").choice((1, 1, 2, 3))
        run = cls(Program(seed, frozenset(features - set(without)), partitions), make_site)
        kinds = [kind for kind in cls.step_kinds if kind.__name__ not in without]
        run._weights = {kind: chance_of(kind.__name__).choice(kind.weights) for kind in kinds}
        run._weights |= {kind: THEME_WEIGHT for kind in kinds if kind.__name__ in theme}
        run._weights |= {kind: 2 * max(kind.weights) for kind in kinds if kind.__name__ in forced}
        run._execute(itertools.chain(opening, run._random_steps(chance_of("steps"), length, avoids)))
        return run

    @classmethod
    def theme_of(cls, seed):
        chance = Random(f"{seed}/theme")
        return chance.choice(cls.themes) if chance.random() < THEMED_SHARE else ()

    @property
    def executed(self):
        """The program that repeats this run."""
        return replace(self.program, steps=tuple(self.taken))

    @abstractmethod
    async def set_up(self):
        """Create the topics."""

    @abstractmethod
    async def look(self, *, thorough):
        """Read the product's state. Return a function that raises Mismatch for a model that differs from it."""

    async def wind_up(self):  # noqa: B027 - optional
        """Make the checks that follow the last step."""

    def can_race(self, first, second):
        """Return whether the manual promises that two steps take effect one after the other."""
        return first.is_atomic or second.is_atomic or self.program.partitions == 1

    def delay_after(self, step):
        """Return how late the manual lets a step's effects be. Leases and backoffs stand still with the cluster."""
        return self._stopped_s if isinstance(step, Wait) else 0.0

    def recovers_at(self):
        """Return until when the latest fault or change of leader may keep the product from agreeing with the model."""
        return -inf

    # For steps and handlers

    def draw_step(self, chance, state, *, overlapping=False):
        weights = {kind: weight for kind, weight in self._weights.items() if kind.can_overlap or not overlapping}
        [kind] = chance.choices(list(weights), list(weights.values()))
        return kind.draw(chance, state, self)

    def report(self, text, event):
        """Apply something that a client has seen or done to the model."""
        if self._is_over:
            return
        self._say(f"    {text}")
        self._events += 1
        try:
            if self._has_new_leader() or self.is_disturbed:
                self.states.observe(self.model.change_leader)
            self.states.observe(event)
        except (Mismatch, TooManyStates) as error:
            self._end(error)

    def spawn(self, coroutine):
        """Start a task that lasts at most until the end of the program. An exception in it fails the program."""
        task = asyncio.ensure_future(coroutine)
        task.add_done_callback(self._task_ended)
        self._tasks.append(task)
        return task

    @contextmanager
    def disturbed(self):
        self.is_disturbed = True
        began = self.site.now()
        yield
        self.disturbed_at = self.site.now()
        self._stopped_s += self.disturbed_at - began
        self.states.observe(self.model.change_leader)
        self.is_disturbed = False
        self._leader_epochs = self.site.leader_epochs()
        self._needs_thorough_check = True

    async def result_of(self, step, state):
        try:
            return await step.perform(self, state)
        except corgi.CorgiError as error:
            return self.result_of_error(step, error)

    def result_of_error(self, step, error):
        """Apply the manual's rule: only an error in doubt may have taken effect, and only a fault causes one."""
        doubt = " in doubt" if error.in_doubt else ""
        self._say(f"    {type(step).__name__} raises {error.code}{doubt}: {error.message}")
        self._needs_thorough_check = True
        if error.in_doubt and error.code not in IN_DOUBT_CODES:
            raise Mismatch(f"a write in doubt raises {error.code}", error)
        if error.in_doubt and not self.is_disturbed:
            raise Mismatch("a write is in doubt without a fault", error)
        if error.in_doubt:
            return UNKNOWN_OUTCOME
        if self.is_disturbed and _is_transient(error):
            return UNAVAILABLE
        return Refusal(error.code)

    async def agree(self, step=None, *, thorough=False):
        """Wait until the product agrees with the model. Raise a difference that lasts longer than the manual allows.

        That time counts from the latest event. It is longer after a ``step`` whose effects are documented as later.
        """
        pause_s = FIRST_PAUSE_S
        events = None
        while True:
            await asyncio.sleep(pause_s)
            if events != self._events:
                events = self._events
                quiet_since = self.site.now()
            looked_at = self.site.now()
            try:
                self.states.observe(lambda _: None)
                compare = await self._look(thorough=thorough or len(self.states) > 1)
                if events == self._events:
                    self.states.observe(compare)
                    return
                left_s = inf
            except Mismatch as mismatch:
                allowed_s = self.stall_s if isinstance(mismatch, Stall) else self.lag_s
                allowed_s += self.delay_after(step) + self.site.patience_s
                left_s = max(quiet_since + allowed_s, self.recovers_at()) - looked_at
                if left_s <= 0 and events == self._events:
                    raise
            pause_s = min(2 * pause_s, PAUSE_MAX_S, max(left_s, FIRST_PAUSE_S))

    async def _look(self, *, thorough):
        try:
            return await self.look(thorough=thorough)
        except corgi.CorgiError as error:
            mismatch = Mismatch(f"a read raises {error.code}", error)
            if not _is_transient(error):
                self._end(mismatch)
            raise mismatch from error

    # Execution

    def _execute(self, steps):
        logging.disable()
        try:
            self.site.run(partial(self._main, steps))
        except Mismatch as mismatch:
            self.failure = self.failure or mismatch
        finally:
            logging.disable(logging.NOTSET)

    async def _main(self, steps):
        self._began = self.site.now()
        self._ended = asyncio.Event()
        self.mq = self.site.caller = await self.site.connect()
        leaks = self.site.leak_check(self.mq)
        self.spawn(self._take_all(steps))
        try:
            await self._ended.wait()
        finally:
            self._is_over = True
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
        if leaks and self.is_conclusive and not self.failure:
            await leaks.verify()
        await self.mq.close()

    def _has_new_leader(self):
        """Return whether a leader has changed since the last call. Nodes also change leaders to balance their load."""
        before, self._leader_epochs = self._leader_epochs, self.site.leader_epochs()
        return any(epoch > before.get(group, epoch) for group, epoch in self._leader_epochs.items())

    async def _take_all(self, steps):
        await self.set_up()
        for step in steps:
            if step.can_run(self):
                await self._pass_deadlines(step.duration_s)
            if step.can_run(self):
                self.taken.append(step)
                await self._take(step)
        await self.agree(thorough=True)
        await self.wind_up()
        self._end(None)

    async def _pass_deadlines(self, within_s):
        """Wait for deadlines that would fall into a step, because the model cannot know their order."""
        while any(at < state.now + within_s for state in self.states for at in near_deadlines(state)):
            await self._take(Wait())

    async def _take(self, step):
        self._say(repr(step))
        self._needs_thorough_check = len(self.taken) % THOROUGH_EVERY == 0
        self.states.observe(self.model.begin_step)
        if not any(map(near_deadlines, self.states)):
            self._stopped_s = 0.0
        await step.execute(self, next(iter(self.states)))
        self._needs_thorough_check |= self.delay_after(step) > 0  # or a later step would meet the late effect
        await self.agree(step, thorough=self._needs_thorough_check)

    def _random_steps(self, chance, length, avoids):
        for _ in range(length):
            state = next(iter(self.states))
            for _ in range(DRAWS_MAX):
                step = self.draw_step(chance, state)
                if step and step.can_run(self) and not avoids(step, state):
                    yield step
                    break

    def _task_ended(self, task):
        if not task.cancelled() and task.exception():
            self._end(task.exception())

    def _end(self, error):
        if self._is_over:
            return
        self._is_over = True
        self._ended.set()
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, TooManyStates):
            self.is_conclusive = False
        elif isinstance(error, Mismatch):
            self.failure = error
        elif error:
            self.failure = Mismatch(f"a client ends with {getattr(error, 'code', type(error).__name__)}", error)
            self.failure.__cause__ = error

    def _say(self, text):
        self.transcript.append(f"{self.site.now() - self._began:8.3f}  {text}")


def _is_transient(error):
    return error.retryable or error.code in ("outcome-unknown", "disk-full")
