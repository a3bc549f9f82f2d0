"""The base of all steps, and the steps that every model has: waiting, faults and races."""

import asyncio
from contextlib import nullcontext
from functools import partial
from typing import ClassVar

import msgspec
from msgspec.structs import replace

from model.states import ANY_RESULT, UNAVAILABLE, UNKNOWN_OUTCOME, Refusal

SHORT_S = 16.0  # a wait that ends during a program
LONG_S = 36_000.0  # one that never does
OUTAGE_S = 32.0  # longer than the SDK's default timeouts and its sessions
OFFSETS_MS = (0, 0, 1, 2, 3, 5, 8, 15)  # between two things that happen at once
OUTAGE_OFFSETS_MS = (-1_000, -5, 0, 1, 1, 2, 3, 5, 8)
MOVES = ("backup and restore", "planned promotion")  # faults after which the clients use another cluster
LASTING_FAULTS = ("lasting full disk",)  # these end only after the step's effects have been compared


class Step(msgspec.Struct, frozen=True):
    """One action of a program. Its ``repr`` is the code that constructs it."""

    calls: ClassVar = ()  # the SDK's methods that it uses
    weights: ClassVar = (0, 0, 1, 2)  # a seed chooses one of them
    duration_s: ClassVar = 4.0  # no deadline may be closer than this when it begins
    can_overlap: ClassVar = True  # with a fault or another step
    is_atomic: ClassVar = True  # or else it takes effect partition by partition
    is_repeatable: ClassVar = False  # the manual says to repeat it after an error; its result then tells nothing
    counts: ClassVar = False  # its result is the number of messages that it has removed
    publishes: ClassVar = False

    def __repr__(self):
        values = [(field, getattr(self, field.name)) for field in msgspec.structs.fields(self)]
        arguments = [f"{field.name}={value!r}" for field, value in values if value != field.default]
        return f"{type(self).__name__}({', '.join(arguments)})"

    @classmethod
    def draw(cls, chance, state, run):
        """Return a random step of this kind, or None. It is discarded unless it ``applies``."""
        return cls()

    def applies(self, state):
        """Return whether the manual defines the step in this state."""
        return True

    def apply(self, state):
        """Change the model, and return the result that the call must have."""

    async def perform(self, run, state):
        """Make the call, and return its result. ``state`` is the model before the step."""

    def amend(self, result, state):
        """Correct the model after a call under a fault, for example because its caller has received no handle."""

    def can_meet(self, other, state):
        """Return whether the model has rules for this step during a fault, or together with another step."""
        return True

    def parts(self):
        return (self,)

    def can_run(self, run):
        return run.site.supports(self) and all(self.applies(one) and run.site.allows(self, one) for one in run.states)

    async def execute(self, run, state):
        run.states.begin([self])
        run.states.end([await run.result_of(self, state)])


class Wait(Step):
    """Let all short delays, backoffs and leases end."""

    weights = (0, 1)
    duration_s = 0.0
    can_overlap = False

    def applies(self, state):
        return bool(near_deadlines(state))

    async def perform(self, run, state):
        await asyncio.sleep(max(near_deadlines(state), default=0) + 0.5 - run.site.now())


class Fault(Step):
    """An event that must leave no trace. The model's only rule is that another cluster can use offsets again."""

    weights = (0, 1, 2, 3)
    duration_s = 8.0
    can_overlap = False

    kind: str
    node: int = 1

    @classmethod
    def draw(cls, chance, state, run):
        return cls(chance.choice(run.site.faults), chance.randint(1, 3))

    def applies(self, state):
        return self.kind not in LASTING_FAULTS

    async def execute(self, run, state):
        with run.disturbed():
            async with run.disconnected() if self.kind in MOVES else nullcontext():
                await self.strike(run)
        if self.kind in MOVES:
            run.report("the clients use another cluster", lambda state: state.move_to_another_cluster())

    async def strike(self, run):
        await run.site.strike(self.kind, self.node)


class Outage(Fault):
    """A fault that lasts until calls have timed out and sessions have lapsed."""

    weights = (0, 0, 0, 1)
    duration_s = OUTAGE_S + 8

    @classmethod
    def draw(cls, chance, state, run):
        kind = pick(chance, run.site.outages)
        return kind and cls(kind, chance.randint(1, 3))

    async def strike(self, run):
        if run.site.stops_service(self.kind):
            run.report("no leader is reachable", lambda state: state.lose_sessions())
        await super().strike(run)


class During(Step):
    """A fault that strikes while a step is under way."""

    weights = (0, 0, 2, 4)
    duration_s = 12.0
    can_overlap = False
    fault_type: ClassVar = Fault

    step: Step
    fault: Fault
    after_ms: int = 0

    @classmethod
    def draw(cls, chance, state, run):
        step = run.draw_step(chance, state, overlapping=True)
        fault = step and cls.fault_type.draw(chance, state, run)
        return fault and cls(step, fault, chance.choice(OFFSETS_MS))

    def parts(self):
        return self.step, self.fault

    def can_run(self, run):
        if self.fault.kind in LASTING_FAULTS and self.step.publishes:
            return False
        if not (super().can_run(run) and run.site.supports(self.fault) and self.step.can_run(run)):
            return False
        return all(self.step.can_meet(self.fault, state) for state in run.states)

    async def execute(self, run, state):
        if self.fault.kind in LASTING_FAULTS:
            async with run.site.lasting(self.fault.kind):
                await self.step.execute(run, state)
                await run.agree()
            return
        run.states.begin([self.step])
        with run.disturbed():
            call = _after(-self.after_ms, run.result_of, self.step, state)
            result, _ = await asyncio.gather(call, _after(self.after_ms, self.fault.strike, run))
            if self.step.is_repeatable:
                result = await self._completed(result, run, state)
        run.states.end([result])
        run.states.observe(partial(self.step.amend, result))

    async def _completed(self, result, run, state):
        """Repeat a call that is in doubt. A refused one is not repeated, so that a late effect would show."""
        if result != UNKNOWN_OUTCOME:
            return result
        result = await run.result_of(self.step, state)
        if result in (UNKNOWN_OUTCOME, UNAVAILABLE):
            return UNKNOWN_OUTCOME
        is_expected = not isinstance(result, Refusal) or result.code in run.repeated_call_errors
        return ANY_RESULT if is_expected else result


class DuringOutage(During):
    """A call that an outage interrupts. With a negative ``after_ms``, it is made after the outage has begun."""

    weights = (0, 0, 1, 2)
    duration_s = Outage.duration_s + 4
    fault_type = Outage

    @classmethod
    def draw(cls, chance, state, run):
        drawn = super().draw(chance, state, run)
        return drawn and replace(drawn, after_ms=chance.choice(OUTAGE_OFFSETS_MS))


class Together(Step):
    """Two calls at once, which must end as one of their two orders would."""

    weights = (0, 0, 3, 6)
    duration_s = 6.0
    can_overlap = False

    first: Step
    second: Step
    after_ms: int = 0

    @classmethod
    def draw(cls, chance, state, run):
        first = run.draw_step(chance, state, overlapping=True)
        if first and chance.random() < 0.3:
            second = first.draw(chance, state, run)
        else:
            second = run.draw_step(chance, state, overlapping=True)
        return first and second and cls(first, second, chance.choice(OFFSETS_MS))

    def parts(self):
        return self.first, self.second

    def can_run(self, run):
        first, second = self.parts()
        if not (super().can_run(run) and first.can_run(run) and second.can_run(run)):
            return False
        if not run.can_race(first, second):
            return False
        if not all(first.can_meet(second, state) and second.can_meet(first, state) for state in run.states):
            return False
        return all(map(second.applies, run.states.after(first))) and all(map(first.applies, run.states.after(second)))

    async def execute(self, run, state):
        run.states.begin(self.parts())
        second = _after(self.after_ms, run.result_of, self.second, state)
        results = await asyncio.gather(run.result_of(self.first, state), second)
        run.states.end(list(map(_without_count, self.parts(), results, strict=False)))


COMMON_STEPS = (Wait, Fault, During, Together, Outage, DuringOutage)


def near_deadlines(state):
    return [at for at in state.deadlines() if state.now < at < state.now + 2 * SHORT_S]


def pick(chance, items):
    """Return a random item, or None if there is none."""
    items = list(items)
    return chance.choice(items) if items else None


def _without_count(step, result):
    """Two calls that remove the same job at once may both count it."""
    return ANY_RESULT if step.counts and not isinstance(result, Refusal) else result


async def _after(delay_ms, call, *arguments):
    await asyncio.sleep(max(delay_ms, 0) / 1000)
    return await call(*arguments)
