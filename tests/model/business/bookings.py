"""Sagas. Each leaves all of its effects or none, and undoes them in reverse, after its actions have ended."""

import asyncio
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count

import corgi
from corgi.client.flows.replay.journal_updates import token_of_flow
from model.business.story import Story

ATTEMPTS = 3
TIMEOUT_S = 4  # of a stretch of a flow, in virtual time
ACTIONS = ("step", "call", "saga")
CHILDREN = {"call": "reserve", "saga": "book_part"}
FATAL = ("refused", "always", "hangs", "crashes", "times out", "never")


class RefusedError(corgi.FinalError):
    pass


@dataclass
class Item:
    """A part of a saga's block. ``parts`` has the branches of a "gather", or the block of a child "saga"."""

    kind: str
    name: str
    seconds: float = 0.0
    fault: str = ""
    undo_fault: str = ""
    parts: tuple = ()


@dataclass
class Effect:
    """What a supplier knows of one action. ``inner`` has the sagas of the child that is the action."""

    item: Item
    running: int = 0
    tries: int = 0
    is_held: bool = False
    undos: int = 0
    inner: list = field(default_factory=list)


class Saga:
    """The ledger of one job's saga."""

    def __init__(self, name, block, outer):
        self.name, self.block, self.outer = name, block, outer
        self.effects = {item.name: Effect(item) for item in items_in(block) if item.kind in ACTIONS}
        self.order = set(ordered_pairs(block))
        self.has_reached_end = self.has_completed = self.is_released = False

    @property
    def is_undoing(self):
        return any(effect.undos for effect in self.effects.values())

    @property
    def held(self):
        return [name for name, effect in self.effects.items() if effect.is_held]

    @property
    def is_whole(self):
        return self.has_reached_end and not self.is_undoing and len(self.held) == len(self.effects)

    @property
    def running(self):
        return [name for name, one in self.effects.items() if one.running or any(inner.running for inner in one.inner)]


class Booking(Story):
    def __init__(self, run, name):
        super().__init__(run, name)
        self._numbers = count()
        self._is_risky = self.chance.random() < 0.5
        self.block = self._draw_block(depth=0)
        self._parent = self.chance.choice(["", "", "raises", "catches"])
        self._catches = self.chance.random() < 0.3
        self._sagas = {}  # by the token of their job
        self._broken = {}  # the number of repairs after which an undo first failed
        self._outcome = None
        self._is_cancelled = False

    def _draw_block(self, depth):
        return [self._draw_item(depth) for _ in range(self.chance.randint(1, 2 if depth else 5))]

    def _draw_item(self, depth):
        chance = self.chance
        kinds = ["step"] * 4 + ["call"] * 2 + ["sleep", "write", "patch"] + ["gather", "saga"] * (depth < 2)
        kind = chance.choice(kinds + ["wait"] * (depth == 0))
        item = Item(kind, f"{kind}{next(self._numbers)}", chance.choice([0, 0.01, 0.3]))
        if kind in ("gather", "saga"):
            item.parts = tuple(self._draw_block(depth + 1) for _ in range(1 + (kind == "gather")))
        if kind in ACTIONS:
            item.undo_fault = chance.choice(["", "", "", "", "flaky", "broken"])
        if kind in ("step", "call") and chance.random() < 0.3:
            fatal = ["refused", "refused", "always", "always"] + ["hangs", "crashes"] * self.run.is_virtual
            item.fault = chance.choice(["flaky"] + fatal * self._is_risky)
        if kind == "wait":
            item.fault = chance.choice(["", "", "never"] + ["times out"] * self._is_risky)
        return item

    # The client

    async def play(self):
        run, items = self.run, list(items_in(self.block))
        function = "trip" if self._parent else "book"
        id_ = await run.submit(function, [self.name], name=self.name)
        is_blocked = any(item.fault == "never" for item in items)
        if is_blocked or self.chance.random() < 0.5:
            await run.after_events(self.chance.randint(0, len(items) + 1), self.name, limit_s=12)
            await self.pause(0, 0.003, 0.003, 0.02, 0.4)
            run.say(f"{self.name} is cancelled")
            self._is_cancelled = True
            await run.call(lambda: run.job(function, id_).cancel())
        self._outcome = await run.outcome(function, id_)
        run.say(f"{self.name} ends as {self._outcome}")

    async def _approve(self, id_, name):
        await self.pause(0, 1)
        await self.run.call(lambda: self.run.job("book", id_).send(name, True, dedup_id=name))

    def debts(self):
        sagas = self._sagas.values()
        return [(saga.name, saga.held) for saga in sagas if saga.held and not (saga.is_whole or saga.is_released)]

    def check(self):
        outcome, roots = self._outcome, [saga for saga in self._sagas.values() if saga.outer is None]
        is_doomed = any(item.fault in FATAL for item in items_in(self.block, nested=True))
        if outcome == "booked":
            self.require(any(saga.is_whole for saga in roots), "a booked saga lacks an effect")
        elif outcome == "cancelled":
            self.require(self._is_cancelled, "a job is cancelled without a request")
        else:
            has_excuse = is_doomed or self.run.faults or (self._is_cancelled and self._broken)
            self.require(outcome in ("dead", "declined") and has_excuse, "a saga fails without a reason", outcome)

    # The flows

    async def trip(self, worker, job):
        try:
            return await job.call("book", worker.functions["book"], [self.name])
        except corgi.JobFailed:
            if self._parent == "catches":
                return "declined"
            raise

    async def book(self, worker, job, outer=None, action=None):
        saga = self._saga_of(job, outer, action)
        try:
            async with job.saga() as actions:
                await self._follow(saga.block, worker, job, actions, saga)
                saga.has_reached_end = True
        except RefusedError:
            self.require(not saga.held, "an error leaves a saga that is not undone", saga.name, saga.held)
            if outer is not None or not self._catches:
                raise
            self.see((saga.name, "ending"), "declined")
            await job.sleep("replay", 0.01)
            return "declined"
        self.see((saga.name, "ending"), "booked")
        self.require(saga.is_whole, "a completed saga lacks an effect", saga.name, saga.held)
        saga.has_completed = True
        worker.report(f"{saga.name} has completed")
        await job.sleep("replay", 0.01)
        return "booked"

    def _saga_of(self, job, outer, action):
        token = token_of_flow(job.message)
        if token not in self._sagas:
            name = f"{self.name} saga {len(self._sagas)}"
            if outer is None:
                is_repeated = any(saga.is_undoing for saga in self._sagas.values() if saga.outer is None)
                self.require(not is_repeated, "a retry repeats a saga that was undone")
                self._sagas[token] = Saga(name, self.block, None)
                for item in [item for item in self.block if item.kind == "wait" and not item.fault]:
                    self.run.spawn(self._approve, job.id, item.name)
            else:
                effect = self._named(outer).effects[action]
                self._sagas[token] = Saga(name, effect.item.parts[0], (self._named(outer), effect))
                effect.inner.append(self._sagas[token])
                effect.is_held = not effect.undos
        return self._sagas[token]

    def _named(self, name):
        return next(saga for saga in self._sagas.values() if saga.name == name)

    async def _follow(self, block, worker, job, actions, saga):
        async def do(*argument) -> None:
            await self.reserve(worker, job, *argument)

        async def undo(*argument) -> None:
            await self.release(worker, job, *argument)

        for item in block:
            match item.kind:
                case "step":
                    await actions.step(item.name, do, saga.name, item.name, undo=undo)
                case "call" | "saga":
                    function, release = (worker.functions[one] for one in (CHILDREN[item.kind], "release"))
                    await actions.call(item.name, function, [self.name, saga.name, item.name], undo=release)
                case "gather":
                    await asyncio.gather(*[self._follow(part, worker, job, actions, saga) for part in item.parts])
                case "sleep":
                    await job.sleep(item.name, item.seconds + 0.01)
                case "wait":
                    await job.wait_for(item.name, bool, timeout=0.5 if item.fault == "times out" else None)
                case "write":
                    await self.write(worker, job, item.name)
                case "patch":
                    await self.patch(worker, job, item.name)

    # The supplier

    async def reserve(self, worker, job, saga_name, name):
        saga = self._named(saga_name)
        effect, fault = saga.effects[name], saga.effects[name].item.fault
        worker.report(f"{saga.name} begins {name} in attempt {job.attempt}")
        self._check_open(saga, name)
        effect.tries += 1
        with _running(effect, worker):
            await asyncio.sleep(effect.item.seconds)
            if fault == "refused":
                raise RefusedError(name)
            worker.report(f"{saga.name} holds {name}")
            effect.is_held = True
            if fault == "crashes" and effect.tries <= ATTEMPTS:
                worker.kill()
            if fault == "hangs" or worker.is_killed:
                await asyncio.sleep(2 * TIMEOUT_S)
            if fault in FATAL or (fault == "flaky" and effect.tries == 1):
                raise ConnectionError(f"{name} has an unknown outcome")

    def _check_open(self, saga, name):
        self.require(not saga.is_undoing, "an action follows an undo", saga.name, name)
        if saga.outer is not None:
            self._check_open(saga.outer[0], name)

    async def release(self, worker, job, saga_name, name):
        saga = self._named(saga_name)
        effect = saga.effects[name]
        worker.report(f"{saga.name} begins to undo {name} in attempt {job.attempt}")
        later = [one for one in saga.held if (name, one) in saga.order]
        earlier = [one for one, other in saga.effects.items() if other.undos and (one, name) in saga.order]
        self.require(not saga.has_completed, "a completed saga is undone", saga.name, name)
        self.require(not effect.running, "an undo overlaps its action", saga.name, name)
        self.require(not (later or earlier), "the undos are not in reverse", saga.name, name, later, earlier)
        effect.undos += 1
        await asyncio.sleep(effect.item.seconds)
        if effect.item.undo_fault == "broken":
            self._broken.setdefault(name, self.run.repairs)
        if self._broken.get(name) == self.run.repairs or (effect.item.undo_fault == "flaky" and effect.undos == 1):
            raise ConnectionError(f"the undo of {name} fails")
        worker.report(f"{saga.name} has undone {name}")
        effect.is_held = False
        for inner in effect.inner:
            self.require(not inner.running, "an undo overlaps its child's action", inner.name, inner.running)
            inner.is_released |= inner.is_whole


@contextmanager
def _running(effect, worker):
    """Count an action as running until it ends, or its worker dies."""

    def end():
        if end in worker.on_death:
            worker.on_death.remove(end)
            effect.running -= 1

    effect.running += 1
    worker.on_death.append(end)
    try:
        yield
    finally:
        end()


def items_in(block, *, nested=False):
    for item in block:
        yield item
        for part in item.parts if nested or item.kind == "gather" else ():
            yield from items_in(part, nested=nested)


def ordered_pairs(block):
    """Yield the names of two items of which the first ends before the second begins."""
    for at, item in enumerate(block):
        yield from ((first.name, second.name) for first in items_in([item]) for second in items_in(block[at + 1 :]))
        for part in item.parts if item.kind == "gather" else ():
            yield from ordered_pairs(part)
