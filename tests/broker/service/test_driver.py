"""The driver of coroutines: order, conditions, scopes and shared operations."""

import pytest

from corgi.base.errors import TIMEOUT, CorgiError, InvariantError
from corgi.broker.service import driver
from corgi.broker.service.driver import WAITS_PER_ITERATION, CoroutineDriver
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.limiter import Limiter
from corgi.broker.service.replies import WithPayload, answer, failure_reply
from corgi.broker.service.scopes import NODE, Kind, Scope, Scopes, Subject
from corgi.broker.service.shared_operations import SharedOperations
from corgi.broker.service.sleeps import POLL_S, Sleeps
from corgi.broker.service.steps import STEPS_PER_TURN, Steps
from corgi.broker.service.tasks import run_task
from corgi.broker.service.waits import Deadline, end_of_iteration, error_number_of, failure_of, stepwise
from corgi.wire.messages import ErrorReply, InitProducerReply
from corgi.wire.steering_messages import CancelJobReply


class Client:
    def __init__(self):
        self.closed = False
        self.replies = []

    def reply(self, correlation, response, payload=()):
        self.replies.append((correlation, response, payload))

    def fail(self, error):
        self.closed = True


class Host:
    """The parts of a node that the driver needs."""

    def __init__(self):
        self.clock = self
        self.time = 0.0
        self.calls = []
        self.bugs = []
        self.events = []
        self.scopes = Scopes(self)
        self.scopes.admit = self.bugs.append
        self.driver = CoroutineDriver(self.calls.append, self.scopes)
        self.steps = Steps(self.calls.append, self.scopes)
        self.scope = Scope(self.scopes, Subject(Kind.REQUEST, "Example"))

    def now(self):
        return self.time

    def count(self, name, by=1): ...

    def note(self, name, group, detail=""): ...

    def start(self, coroutine, client=None):
        self.scopes.current = (self.scope, client)
        future = self.driver.start(coroutine)
        self.scopes.current = NODE
        return future

    def later(self, call):
        self.calls.append(call)

    def end_iteration(self):
        calls = self.calls[:]
        self.calls.clear()
        for call in calls:
            call()

    async def wait(self, future):
        try:
            value = await future
            self.events.append("continued")
            return value
        finally:
            self.events.append("cleaned up")


@pytest.fixture
def host():
    return Host()


def test_coroutine_continues_inside_the_completing_call(host):
    future = Future()
    routine = host.start(host.wait(future))
    assert not routine.done
    assert routine.name == "Host.wait"
    future.resolve(7)
    assert routine.result() == 7
    assert not host.driver.unfinished


def test_first_result_of_a_future_counts():
    future = Future()
    future.finish(TIMEOUT, "late")
    future.resolve(None)
    with pytest.raises(CorgiError, match="late"):
        future.result()


def test_completed_waits_need_no_stack(host, monkeypatch):
    monkeypatch.setattr(driver, "WAITS_PER_ITERATION", 10_000)

    async def repeat():
        for _ in range(5_000):
            await all_done([])
        return "done"

    assert host.start(repeat()).result() == "done"


def test_owner_is_restored_after_a_wait(host):
    client = Client()
    future = Future()
    wakes = []
    host.scope.wake = lambda: wakes.append(True)

    async def owner_afterwards():
        await future
        return host.scopes.current

    routine = host.start(owner_afterwards(), client)
    wakes.clear()
    future.resolve(None)
    assert routine.result() == (host.scope, client)
    assert host.scopes.current is NODE
    assert wakes


@pytest.mark.parametrize("outcome", ["value", "error"])
def test_ended_condition_leaves_its_block(host, outcome):
    future = Future()
    errors = [None]

    async def request():
        with host.driver.only_while(lambda: errors[0]), host.driver.only_while(lambda: None):
            try:
                await host.wait(future)
            except Exception:  # noqa: BLE001 - it must not intercept the interruption
                host.events.append("intercepted")

    routine = host.start(failure_of(request()))
    errors[0] = CorgiError("not-leader")
    if outcome == "value":
        future.resolve(None)
    else:
        future.finish(TIMEOUT)
    assert routine.result().code == "not-leader"
    assert host.events == ["cleaned up"]


def test_condition_does_not_apply_after_its_block(host):
    future = Future()

    async def request():
        with host.driver.only_while(lambda: CorgiError("not-leader")):
            pass
        return await future

    routine = host.start(request())
    future.resolve(1)
    assert routine.result() == 1


def test_disconnect_stops_a_read_at_once_and_not_a_write(host):
    client = Client()
    read = Future()
    write = Future()

    async def reading():
        with host.driver.while_connected(client):
            await host.wait(read)

    host.start(reading(), client)
    writing = host.start(host.wait(write), client)
    client.closed = True
    host.driver.client_closed(client)
    assert host.events == ["cleaned up"]
    read.resolve(None)
    write.resolve("written")
    assert writing.result() == "written"
    assert host.events == ["cleaned up", "continued", "cleaned up"]
    assert host.start(reading(), client).done
    assert not host.driver.unfinished
    assert not host.driver._connected


@pytest.mark.parametrize("bug", [KeyError("oops"), InvariantError("oops")])
def test_bug_closes_its_connection_and_releases_those_that_wait(host, bug):
    client = Client()
    other = Client()
    future = Future()
    failing = host.start(failure_of(host.wait(future)), client)
    waiting = host.start(error_number_of(failing), other)
    future.fail(bug)
    assert host.bugs == [bug]
    assert client.closed
    assert not other.closed
    assert waiting.result() == TIMEOUT


def test_bug_without_a_scope_stops_the_node(host):
    future = Future()
    host.driver.spawn(host.wait(future))
    with pytest.raises(KeyError):
        future.fail(KeyError())


def test_failed_scope_stops_its_coroutines_except_for_other_clients(host):
    client = Client()
    background = host.start(host.wait(Future()))
    own = host.start(host.wait(Future()), client)
    unrelated = host.start(host.wait(Future()), Client())
    host.scopes.failed((host.scope, client), KeyError())
    after_the_failure = host.start(host.wait(Future()))
    host.end_iteration()
    assert [routine.done for routine in (background, own, unrelated, after_the_failure)] == [True, True, False, False]
    assert host.events == ["cleaned up", "cleaned up"]


def test_foreign_awaitable_is_a_bug(host):
    class Foreign:
        def __await__(self):
            yield "not a future"

    host.start(host.wait(Foreign()))
    assert [type(bug) for bug in host.bugs] == [InvariantError]
    assert host.events == ["cleaned up"]


def test_all_done_waits_for_all_and_raises_the_earliest_error():
    futures = [Future(), Future(), Future()]
    joined = all_done(futures)
    futures[2].fail(CorgiError("disk-full"))
    futures[0].fail(CorgiError("timeout"))
    assert not joined.done
    futures[1].resolve(None)
    assert joined.error.code == "disk-full"


def test_shared_operation_runs_once_for_concurrent_callers(host):
    operations = SharedOperations(host.driver)
    future = Future()
    first = operations.join("key", host.wait, future)
    assert operations.join("key", host.wait, Future()) is first
    running_afterwards = []
    first.when_done(lambda _: running_afterwards.append("key" in operations))
    future.resolve(None)
    assert running_afterwards == [False]


def test_operation_from_before_a_clear_leaves_its_successor(host):
    operations = SharedOperations(host.driver)
    future = Future()
    operations.join("key", host.wait, future)
    operations.clear()
    successor = operations.join("key", host.wait, Future())
    future.resolve(None)
    assert operations["key"] is successor


def test_exception_in_steps_reaches_the_coroutine(host):
    def job():
        yield from range(STEPS_PER_TURN + 1)
        raise CorgiError("timeout")

    routine = host.start(error_number_of(stepwise(host, job())))
    assert not routine.done
    host.end_iteration()
    assert routine.result() == TIMEOUT


def test_exception_that_must_stop_the_node_escapes_from_a_finished_task(host):
    def steps(_task):
        yield from ()

    async def request():
        await run_task(steps, tasks.append)
        raise ValueError("after the task")

    tasks = []
    host.driver.spawn(request())  # without a scope
    with pytest.raises(ValueError, match="after the task"):
        tasks[0].run(None)


def test_answer_sends_replies_and_errors_while_connected(host):
    client = Client()
    futures = [Future(), Future(), Future()]
    for correlation, future in enumerate(futures):
        host.start(answer(client, correlation, future, failure_reply(CancelJobReply)), client)
    futures[0].resolve(WithPayload(CancelJobReply(0), [b"data"]))
    futures[1].finish(TIMEOUT, "late")
    client.closed = True
    futures[2].resolve(CancelJobReply(0))
    assert client.replies == [(0, CancelJobReply(0), [b"data"]), (1, CancelJobReply(TIMEOUT, "late"), ())]


def test_reply_without_error_fields_fails_as_error_reply():
    assert failure_reply(InitProducerReply) is ErrorReply


def test_sleeps_end_in_the_order_of_their_times(host):
    sleeps = Sleeps(host)
    for name, seconds in (("late", 2.0), ("first", 1.0), ("second", 1.0)):
        sleeps.sleep(seconds).when_done(lambda _, name=name: host.events.append(name))
    assert sleeps.next_deadline() == 1.0
    sleeps.advance(1.0)
    assert host.events == ["first", "second"]
    assert sleeps.next_deadline() == 2.0


def test_polling_ends_with_its_condition_or_its_deadline(host):
    sleeps = Sleeps(host)
    met = host.start(sleeps.until(lambda: host.time > 0, Deadline(host, 10.0)))
    never_met = host.start(sleeps.until(lambda: False, Deadline(host, 1.0)))
    host.time = POLL_S
    sleeps.advance(host.time)
    assert (met.done, never_met.done) == (True, False)
    host.time = 1.0
    sleeps.advance(host.time)
    assert never_met.done


def test_event_ends_a_sleep_early(host):
    event = Sleeps(host).at_most(Future(), 10.0)
    routine = host.start(host.wait(event))
    event.finish()
    assert routine.done


@pytest.mark.parametrize("stopped", ["while waiting", "when chosen"])
def test_stopped_coroutine_passes_on_its_turn_in_a_limiter(host, stopped):
    limiter = Limiter(host, 1)
    future = Future()

    async def enter(name):
        async with limiter:
            host.events.append(name)
            await future

    _, second, third = [host.start(enter(name)) for name in ("first", "second", "third")]
    if stopped == "while waiting":
        second.stop()
    future.finish()
    second.stop()
    assert host.events == ["first"]
    host.end_iteration()
    assert host.events == ["first", "third"]
    assert third.done
    assert host.start(enter("fourth")).done


def test_operation_fails_after_its_time_limit(host):
    sleeps = Sleeps(host)
    late = sleeps.within(Future(), 2.0)
    prompt = sleeps.within(Future(), 1.0)
    prompt.resolve("value")
    assert sleeps.next_deadline() == 2.0
    sleeps.advance(2.0)
    assert (prompt.result(), late.error.code) == ("value", "timeout")


def test_steps_of_coroutines_are_bounded_and_take_turns(host):
    async def job(name):
        for _ in range(3 * STEPS_PER_TURN):
            await host.steps.next_step()
            host.events.append(name)

    jobs = [host.start(job("a")), host.start(job("b"))]
    assert host.events == ["a"] * STEPS_PER_TURN
    host.events.clear()
    host.end_iteration()
    assert host.events == ["a", "b"] * (STEPS_PER_TURN // 2)
    for _ in range(4):
        host.end_iteration()
    assert all(routine.done for routine in jobs)


def done_future():
    future = Future()
    future.resolve(None)
    return future


def test_loop_over_done_futures_lets_other_events_run(host):
    async def count(turns):
        for turn in range(turns):
            await done_future()
            host.events.append(turn)
        return "counted"

    routine = host.start(count(WAITS_PER_ITERATION + 10))
    assert len(host.events) == WAITS_PER_ITERATION - 1
    host.end_iteration()
    assert routine.result() == "counted"
    assert host.events == list(range(WAITS_PER_ITERATION + 10))


def test_coroutine_can_be_stopped_between_two_iterations(host):
    async def spin():
        while True:
            await done_future()

    routine = host.start(spin())
    routine.stop()
    host.end_iteration()
    assert routine.error.code == "timeout"
    assert (host.calls, host.bugs) == ([], [])


def test_endless_coroutine_fails_only_its_own_client(host, monkeypatch):
    monkeypatch.setattr(driver, "WAITS_MAX", 3 * WAITS_PER_ITERATION)

    async def repeat_whatever_happens():
        while True:
            try:
                await done_future()
            except Exception as error:  # noqa: BLE001
                host.events.append(error)

    stuck_client, other_client, answer = Client(), Client(), Future()
    stuck = host.start(repeat_whatever_happens(), stuck_client)
    other = host.start(host.wait(answer), other_client)
    for _ in range(4):
        host.end_iteration()
    answer.resolve("served")
    assert [type(bug) for bug in host.bugs] == [InvariantError]
    assert (stuck.error.code, stuck_client.closed) == ("timeout", True)
    assert (other.result(), other_client.closed) == ("served", False)
    assert not host.driver.unfinished


def test_real_wait_renews_the_limit_of_a_coroutine(host, monkeypatch):
    monkeypatch.setattr(driver, "WAITS_MAX", 10)

    async def work():
        for _ in range(5):
            for _ in range(8):
                await done_future()
            await end_of_iteration(host)

    routine = host.start(work())
    for _ in range(5):
        host.end_iteration()
    assert (routine.done, routine.error) == (True, None)


def test_loop_of_empty_sleeps_takes_one_turn_in_each_iteration(host):
    sleeps = Sleeps(host)

    async def poll():
        for turn in range(100):
            await sleeps.sleep(0.0)
            host.events.append(turn)

    host.start(poll())
    sleeps.advance(host.time)
    assert host.events == [0]
    assert sleeps.next_deadline() == host.time
