"""Consumers of each kind. They report every start to the model, and stay in a job until a step gives its verdict."""

import asyncio
from functools import partial
from math import inf
from random import Random
from typing import Any, NamedTuple

import corgi
from model.jobs.interference import Interference
from model.jobs.records import (
    ATTEMPTS,
    ELSEWHERE,
    HANDLER_TIMEOUT_S,
    OUTPUTS,
    RECEIVER_KINDS,
    RESULT_KINDS,
    TOPIC,
    Job,
    Seen,
)
from model.states import Mismatch
from model.steps import LONG_S

PADDING_BYTES = 1_500  # of a job that a handler returns, so that several need more than one small batch
GRACE_S = 0.5  # of a stop


class Order(NamedTuple):
    """The instruction that a step gives to a handler."""

    verdict: str
    wait_s: float = 0.0
    children: tuple = ()  # the numbers and keys of the jobs that an exactly-once handler returns


class Attempt(NamedTuple):
    message: corgi.Delivered
    order: asyncio.Future
    worker_kind: str


class HandlerFailure(Exception):
    pass


class Consumer:
    """A worker process, with a client of its own."""

    def __init__(self, run, step, mq):
        self.mq = mq
        self.receiver = None
        self._run = run
        self._step = step
        self._stop = asyncio.Event()
        self._gives_up_at = inf
        self._times_out_at = {}  # by message
        self._abandoned_at_stop = []  # messages
        self._attempts = {}
        self._interference = Interference()
        self._has_left = False
        self._is_killed = False
        self.task = run.spawn(self._work())
        run.started_consumers.append(self)

    async def stop(self):
        self._stop.set()
        self._gives_up_at = self._run.site.now() + GRACE_S
        await self.task

    def report_abandoned_jobs(self):
        """Report the jobs of threads and receivers, which cannot be interrupted, once their messages say so.

        Such a job may start again at once. Its former holder then acknowledges it, which must be ignored.
        """
        for seen, attempt in list(self._attempts.items()):
            if self._attempts.get(seen) is attempt and self._is_abandoned(seen, attempt.message):
                self._forget(seen)
                self._report(f"abandons {seen.value}", partial(self._interrupted, seen))
                if self._stop.is_set():
                    self._abandoned_at_stop.append(attempt.message)
                if self._step.kind in RECEIVER_KINDS:
                    attempt.message.ack()
                elif not attempt.order.done():
                    attempt.order.set_result(Order("ack"))

    def _is_abandoned(self, seen, message):
        is_resetting = self._run.resetting == self._step.group
        if self._step.kind in RECEIVER_KINDS:
            return is_resetting and not message.leased
        if self._step.kind != "threads":
            return False
        is_given_up = is_resetting or self._run.site.now() >= min(self._gives_up_at, self._times_out_at.get(seen, inf))
        return message.abandoned or (message.cancelled and is_given_up)  # it stays "cancelled"

    def limit_attempt(self, message):
        """Report that an attempt has HANDLER_TIMEOUT_S left."""
        seen = Seen.of(message)
        self._times_out_at[seen] = self._run.site.now() + HANDLER_TIMEOUT_S
        self._report(f"lets {seen.value} time out", partial(self._limited, seen))

    def kill(self):
        self._is_killed = True
        self._run.site.kill(self.mq)
        self._leave(killed=True)
        self.task.cancel()

    async def _work(self):
        try:
            if self._step.kind in RECEIVER_KINDS:
                await self._receive()
            elif self._step.kind == "reader":
                await self._read()
            else:
                await self._call_handlers()
            messages = [attempt.message for attempt in self._attempts.values()] + self._abandoned_at_stop
            if self._step.kind == "threads" and not all(one.cancelled or one.abandoned for one in messages):
                raise Mismatch("a thread is not told that its worker has given up its job")
            if any(one.cancelled and one.abandoned for one in messages if self._step.kind == "threads"):
                raise Mismatch("a stop looks like an operator's cancellation")
            self._leave()
        except* corgi.CorgiError:
            if not self._is_killed:
                raise
        finally:
            await self.mq.close()

    def _leave(self, *, killed=False):
        self._report("dies" if killed else "leaves", lambda state: state.leave(self._step.worker, killed=killed))
        self._has_left = True
        for seen, attempt in list(self._attempts.items()):
            self._forget(seen)
            attempt.order.cancel()

    # The SDK's ways to consume

    async def _call_handlers(self):
        mq, step = self.mq, self._step
        options = {"group": step.group, "concurrency": step.slots, "stop": self._stop, "rebalance_timeout": GRACE_S}
        options |= self._unless_defaults(attempts=ATTEMPTS, backoff="10ms")
        if step.kind in ("run", "threads", "pattern"):
            options |= self._unless_defaults(results=False)
        options |= self._run.site.worker_options
        if step.has_timeout:
            options["handler_timeout"] = HANDLER_TIMEOUT_S
        match step.kind:
            case "batches":
                await mq.run_batches(self._handle_list, TOPIC, batch=3, **options)
            case "threads":
                await mq.run(self._handle_in_thread, TOPIC, threads=True, **options)
            case "exactly_once":
                await mq.run(self._handle, TOPIC, semantics="exactly_once", **options)
            case "typed":
                await mq.topic(TOPIC, int).returning(Any).run(self._handle, **options)
            case "pattern":
                await mq.run(self._handle, TOPIC + "*", **options)
            case "elsewhere":
                await mq.run(self._handle, ELSEWHERE, **options)
            case _:
                await mq.run(self._handle, TOPIC, **options)

    async def _receive(self):
        step = self._step
        reserve = step.kind == "reserver"
        options = {"group": step.group, "prefetch": step.slots, "reserve": reserve}
        options |= self._unless_defaults(attempts=ATTEMPTS)
        options |= self._run.site.worker_options

        async def pull():
            while True:
                for message in await self.receiver.receive(10):
                    if not reserve or await _start(message):
                        self._hold(message)

        async with self.mq.receiver(TOPIC, **options) as self.receiver:
            await self._until_stopped(pull())
            self.receiver.drain()

    async def _read(self):
        async def pull(queue):
            async for message in queue:
                self._finish(message, await self._begin(message))

        options = self._unless_defaults(attempts=ATTEMPTS)
        async with self.mq.queue(TOPIC, self._step.key, group=self._step.group, **options) as queue:
            await self._until_stopped(pull(queue))

    def _unless_defaults(self, **options):
        """Return the options. A program with defaults has none of them, and its backoffs have no jitter."""
        if "defaults" not in self._run.program.features:
            return options
        self.mq._shell.chance = lambda: 0.5
        return {}

    async def _until_stopped(self, coroutine):
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(coroutine)
            await self._stop.wait()
            task.cancel()
        self._leave()

    # Handlers

    def _hold(self, message):
        def give_verdict(order):
            if not order.cancelled():
                self._finish(message, order.result())

        self._begin(message).add_done_callback(give_verdict)

    def _handle_in_thread(self, message):
        return self._run.site.block_on(self._handle(message))

    async def _handle(self, message):
        seen = Seen.of(message)
        handle = self._run.handles.get(seen.value)
        if handle is not None and handle.id.startswith(seen.id + "~") and message.job_id != handle.id:
            raise Mismatch("a handler does not know its job's ID", seen.value)
        [order] = await self._handle_all([message])
        if order.verdict == "raise":
            raise HandlerFailure
        if order.verdict == "unencodable":
            return object()
        if order.verdict == "cyclic":
            cycle = []
            cycle.append(cycle)
            return cycle
        if self._step.kind == "exactly_once":
            output = corgi.Message(topic=OUTPUTS, key=message.key, value=message.value)
            return [output, *[_child(number, key) for number, key in order.children]]
        return message.value if self._step.kind in RESULT_KINDS else None

    async def _handle_list(self, messages):
        await self._handle_all(messages)

    async def _handle_all(self, messages):
        """Wait for the verdict on one of the messages, and acknowledge the others."""
        self._interference.check_start()
        futures = [self._begin(message) for message in messages]
        try:
            if not any(future.done() for future in futures):
                await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            orders = [future.result() if future.done() else Order("ack") for future in futures]
        except asyncio.CancelledError:
            for seen in map(Seen.of, messages):
                self._forget(seen)
                self._report(f"is interrupted in {seen.value}", partial(self._interrupted, seen))
            raise
        for message, order in zip(messages, orders, strict=True):
            self._finish(message, order)
        return orders

    def _begin(self, message):
        """Report a start, and return the future of its order."""
        step = self._step
        seen = Seen.of(message)
        order = asyncio.get_running_loop().create_future()
        if self._has_left:
            order.cancel()
            return order
        text = f"starts {seen.value}, attempt {message.attempt}"
        self._report(text, lambda state: state.start(seen, step.group, step.worker, message.attempt))
        self._attempts[seen] = self._run.attempts[step.group, seen.id] = Attempt(message, order, step.kind)
        plan = self._run.plans.get((step.group, seen.value))
        verdict = plan.pop() if plan else ""
        if step.has_timeout and verdict == "hang":
            self.limit_attempt(message)
        elif step.has_timeout:
            message.extend(LONG_S)
        if verdict not in ("", "hang"):
            order.set_result(Order(verdict))
        return order

    def _finish(self, message, order):
        seen = Seen.of(message)
        attempt = self._attempts.get(seen)
        if self._has_left or not attempt or attempt.message is not message:  # it was abandoned
            return
        self._forget(seen)
        self._report(f"gives {seen.value} the verdict {order.verdict}", partial(self._finished, seen, order))
        match order.verdict:
            case "retry":
                message.retry(after=order.wait_s)
            case "postpone":
                message.postpone(order.wait_s)
            case "reject":
                message.reject("rejected by a step")
            case "release":
                message.release()
            case "ack" if self._step.kind in (*RECEIVER_KINDS, "reader"):
                message.ack()

    def _forget(self, seen):
        attempt = self._attempts.pop(seen, None)
        self._times_out_at.pop(seen, None)
        job = self._step.group, seen.id
        if attempt and self._run.attempts.get(job) is attempt:  # another worker may have started an abandoned job
            del self._run.attempts[job]

    # Events for the model

    def _report(self, text, event):
        if not self._has_left:
            self._run.report(f"worker {self._step.worker} {text}", event)

    def _held(self, state, seen):
        job = state.identify(seen, self._step.group)
        view = job.views[self._step.group]
        if view.holder != self._step.worker:
            raise Mismatch("a worker runs a job that it has lost", job.number)
        return job, view

    def _finished(self, seen, order, state):
        job, view = self._held(state, seen)
        children = () if view.settled else order.children
        state.finish(job, self._step.group, order.verdict, order.wait_s)
        for number, key in children:
            state.add(Job(number, number, key))

    def _interrupted(self, seen, state):
        job, _ = self._held(state, seen)
        state.interrupt(job, self._step.group, is_stopping=self._stop.is_set())

    def _limited(self, seen, state):
        _, view = self._held(state, seen)
        view.times_out_at = state.now + HANDLER_TIMEOUT_S


async def _start(message):
    """Start a reserved message, unless it has been revoked."""
    try:
        await message.start()
    except corgi.CorgiError as error:
        if error.code != "not-delivered":
            raise
        return False
    return True


def _child(number, key):
    headers = (("task", b"x"), ("padding", Random(number).randbytes(PADDING_BYTES)))
    return corgi.Message(topic=TOPIC, key=key.encode(), value=b"%d" % number, headers=headers)
