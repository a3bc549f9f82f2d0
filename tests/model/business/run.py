"""One program: its stories run at once, beside faults, a deploy, and an operator who retries dead letters."""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import count
from random import Random

import pytest
import sqlalchemy as sa

import corgi
from corgi.client.app import runner
from corgi.contrib.sqlalchemy import StoredOutbox, stored_outbox_table
from model.business.bookings import Booking
from model.business.submitters import Burst, Contest
from model.business.subscriptions import Subscription
from model.business.workers import APP, OTHER_FUNCTIONS, SAGA_FUNCTIONS, LoopThreads, Worker, app_of
from model.real.process_site import TIMEOUTS, ProcessSite
from model.runs import Program
from model.states import Mismatch
from model.virtual_site import VirtualSite
from waiting import PATIENCE_S, eventually

NODE_FAULTS = ("kill", "kill", "kill", "power", "snapshot", "hand over", "isolate", "disconnect")
IN_DOUBT = ("timeout", "no-quorum", "outcome-unknown")
HANG_S = 90  # without any effect, in virtual time; far less than the period at which a flow checks its children
REPAIRS_MAX = 12


class BusinessRun:
    """With a ``move``, it runs on real processes, and changes to another cluster in the middle.

    Attributes:
        events: The number of effects that workers have reported. Faults follow them, to meet flows at work.
        doubts: The number of calls that have failed without an answer.
        repairs: The number of times that the operator has retried the dead letters.
    """

    def __init__(self, seed, folder, move=None):
        self.seed = seed
        self.is_virtual = move is None
        self.events = self.faults = self.doubts = self.repairs = 0
        self.is_deployed = False
        self.numbers = count(1)
        self._move = move
        self._chance = chance = Random(seed)
        self.partitions = chance.randint(1, 3)
        features = frozenset(["three_nodes"] if self.is_virtual and seed % 3 else [])
        self.site = (VirtualSite if self.is_virtual else ProcessSite)(Program(seed, features))
        self.now = self.site.now
        self.engine = sa.create_engine(f"sqlite:///{folder}/shop.db")
        self._has_stalls = self.is_virtual and seed % 8 == 0  # a stalled worker's action can follow its undo
        kinds = [Subscription, Subscription, Contest, Burst] + ([Subscription] if self._has_stalls else [Booking] * 6)
        self.stories = {(name := f"{kind.__name__.lower()}{at}"): kind(self, name) for at, kind in enumerate(kinds)}
        self._log = []
        self._events_of = Counter()
        self._calls = 0
        self._workers = []

    def check(self):
        """Run the program. Raises Mismatch, with the log as a note."""
        sa.event.listen(self.engine, "connect", lambda connection, _: connection.execute("PRAGMA synchronous = OFF"))
        table = stored_outbox_table(metadata := sa.MetaData(), "unsent")
        sa.Table("writes", metadata, sa.Column("key", sa.Text), sa.Column("number", sa.Integer))
        metadata.create_all(self.engine)
        self._outbox = StoredOutbox(self.engine, table, producer=APP, relay=False)
        try:
            with pytest.MonkeyPatch.context() as patch:
                if self.is_virtual:
                    patch.setattr(runner, "handler_pool", LoopThreads)
                self.site.run(self._main)
        except Exception as error:
            error.add_note("\n".join(self._log))
            raise
        finally:
            self.engine.dispose()

    # For stories and workers

    def say(self, text):
        self._log.append(f"{self.now() - self._began:8.3f} {text}")

    def note(self, event):
        self.events += 1
        self._active_at = self.now()
        self._events_of.update([None, event.split()[0]])
        self._loop.call_soon_threadsafe(self._has_news.set)
        self.say(event)

    def note_fault(self, text):
        self.faults += 1
        self.say(f"FAULT: {text}")

    def fail(self, error):
        self.say(f"FAILURE: {error!r}")
        self._loop.call_soon_threadsafe(lambda: self._ended.done() or self._ended.set_exception(error))

    def spawn(self, function, *arguments):
        """Run a coroutine function in the client's process. Its error fails the program."""

        async def run():
            try:
                await function(*arguments)
            except Exception as error:  # noqa: BLE001 - the program raises it
                self.fail(error)

        self._loop.call_soon_threadsafe(lambda: self._tasks.append(self._loop.create_task(run())))

    def rows(self, key):
        with self.engine.connect() as connection:
            return list(connection.scalars(sa.text("SELECT number FROM writes WHERE key = :key"), {"key": key}))

    async def after_events(self, number, story=None, *, limit_s):
        """Return after so many further effects of a story or of all, or after the time limit."""
        target = self._events_of[story] + number
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                while self._events_of[story] < target and self._unfinished:
                    self._has_news.clear()
                    await self._has_news.wait()

    def job(self, function, id_):
        return self.functions[function].job(id_)

    async def call(self, request, *, repeats=True):
        """Await a request until it has an answer. Without ``repeats``, return None if a fault leaves it in doubt."""
        while True:
            await self._is_connected.wait()
            self._calls += 1
            try:
                return await request()
            except corgi.CorgiError as error:
                if not (self.faults and (error.retryable or error.code in IN_DOUBT)):
                    raise
                self.doubts += 1
                self.say(f"a call fails with {error.code}")
                if not repeats:
                    return None
            finally:
                self._calls -= 1
            await asyncio.sleep(0.2)

    async def submit(self, function, argument, **options):
        return (await self.call(lambda: self.functions[function].submit(argument, **options))).id

    async def outcome(self, function, id_):
        """Return a job's result, or the state in which it has failed."""
        while True:
            await self._is_connected.wait()
            client = self._mq
            try:
                return await self.job(function, id_).result(None)
            except corgi.JobFailed as failure:
                self.say(f"{id_} fails: {failure}")
                return failure.state
            except corgi.CorgiError:
                if client is self._mq:
                    raise

    # The course of the program

    async def _main(self):
        self._loop, self._began, self._tasks = asyncio.get_running_loop(), self.now(), []
        self._ended, self._is_connected, self._has_news = self._loop.create_future(), asyncio.Event(), asyncio.Event()
        self._unfinished, self._active_at = set(self.stories), self.now()
        await self._connect()
        self.spawn(self._play)
        try:
            while not self._ended.done():
                if self.now() - self._active_at > (HANG_S if self.is_virtual else 2 * PATIENCE_S):
                    raise Mismatch("a flow hangs", sorted(self._unfinished))
                await asyncio.wait([self._ended], timeout=1)
            self._ended.result()
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            if not self.is_virtual:
                await self._end_workers(Worker.kill)
                await self._mq.close()

    async def _play(self):
        await self._app.run(self._mq, until_idle=True)  # this creates the topics
        self._start_workers()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._disturb())
            tasks.create_task(self._operate())
            for story in self.stories.values():
                tasks.create_task(self._play_story(story))
        await self._settle_debts()
        for story in self.stories.values():
            story.check()
        await self._end_workers(Worker.stop)
        self._loop.call_soon(lambda: self._ended.done() or self._ended.set_result(None))

    async def _play_story(self, story):
        await story.pause(0, 1, 3 if self.is_virtual else 0)
        await story.play()
        self._unfinished.remove(story.name)
        self._has_news.set()

    async def _disturb(self):
        chance = self._chance
        if self.is_virtual:
            kinds = ["worker", "worker", "node", "node"] + ["stall"] * 2 * self._has_stalls
            faults = [chance.choice(kinds) for _ in range(chance.choice([0, 2, 4, 6]))]
        else:
            faults = ["move"]
        faults.insert(chance.randint(0, len(faults)), "deploy")
        for fault in faults:
            await self.after_events(chance.randint(1, 25), limit_s=15 if self.is_virtual else 2)
            await asyncio.sleep(chance.choice([0, 0.002, 0.01]) * chance.random())
            if self.is_virtual and not self._unfinished:
                return
            match fault:
                case "worker":
                    chance.choice(self._workers).kill()
                case "stall":
                    chance.choice(self._workers).stall()
                case "node":
                    self.note_fault(kind := chance.choice(NODE_FAULTS))
                    await self.site.strike(kind, chance.randint(1, 3))
                case "deploy":
                    await self._end_workers(chance.choice([Worker.stop, Worker.kill]))
                    self.say("the new code is deployed")
                    self.is_deployed = True
                    self._start_workers()
                case "move":
                    await self._change_cluster()

    async def _change_cluster(self):
        """Workers die where they are, and clients pause, so that a backup contains all that was acknowledged."""
        self._is_connected.clear()
        await self._end_workers(Worker.kill)
        await eventually(lambda: not self._calls)
        old, self._mq = self._mq, None
        await old.close()
        self.note_fault(self._move)
        await self.site.strike(self._move, 1)
        await self._connect()
        self._start_workers()

    async def _connect(self):
        if self.is_virtual:
            connection = corgi.connect(self.site.cluster.servers)
        else:
            connection = corgi.connect(self.site.processes.cluster.native, **TIMEOUTS)
        self._app = app_of(self, connection=connection)
        self._mq = await self._app.client()
        self.functions = self._app.functions
        self._is_connected.set()

    # Workers

    def _start_workers(self):
        self._needs_workers = True
        self._workers = [Worker(self) for _ in range(1 + self.seed % 2)]
        self._supervisors = [self._loop.create_task(self._supervise(at)) for at in range(len(self._workers))]

    async def _supervise(self, at):
        while True:
            work = self._workers[at].work()
            try:
                await (self.site.cluster.spawn(work) if self.is_virtual else work)
            except Exception as error:  # noqa: BLE001 - the program raises it
                self.fail(error)
            if not self._needs_workers:
                return
            self._workers[at] = Worker(self)

    async def _end_workers(self, end):
        self._needs_workers = False
        for worker in self._workers:
            end(worker)
        await asyncio.shield(asyncio.gather(*self._supervisors))

    # The operator

    async def _operate(self):
        chance = Random(f"{self.seed} operator")
        for _ in range(chance.randint(0, 3)):
            await self.after_events(chance.randint(1, 80), limit_s=5 if self.is_virtual else 1)
            await self._retry_letters()

    async def _retry_letters(self):
        """Repair the broken undos. Their children's letters are dropped, because their callers submit them again."""
        self.say("the letters are retried")
        self.repairs += 1
        for name in SAGA_FUNCTIONS:

            def resolve(name=name):
                letters = self._mq.dead_letters(f"{APP}.{name}", group="workers")
                return letters.drop() if name == "release" else letters.retry()

            await self.call(resolve)

    async def _settle_debts(self):
        """Retry all letters, also of sagas that are undone, until every saga has left all or nothing."""
        for _ in range(REPAIRS_MAX):
            await self._retry_letters()
            await self._await_idle()
            if not (debts := [debt for story in self.stories.values() for debt in story.debts()]):
                return
        raise Mismatch("a saga leaves a part of its effects", debts)

    async def _await_idle(self):
        async def is_busy(name):
            stats = await self.call(lambda: self._mq.queues.stats(f"{APP}.{name}", group="workers"))
            return bool(stats.unsettled or stats.delayed)

        while True:
            before = self.events
            await asyncio.sleep(1 if self.is_virtual else 0.2)
            if not any([await is_busy(name) for name in (*SAGA_FUNCTIONS, *OTHER_FUNCTIONS)]) and before == self.events:
                return
