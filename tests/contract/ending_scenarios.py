"""Scenarios in which the end of a task must reach its framework despite another circumstance."""

from collections.abc import Callable
from functools import partial, wraps

from apps.contract_terms import HOUR_S
from contract_fleet import Fleet, Team

import corgi
from corgi._internal import group_warnings_to
from corgi.base.topics.part_names import default_ended_topic
from corgi.contrib.jobs import GROUP
from corgi.contrib.jobs.endings import PREFETCH

SCENARIOS: list[Callable[[Fleet], None]] = []


def scenario(play: Callable[[Fleet, Team], None]) -> Callable[[Fleet], None]:
    """Register a scenario that each framework plays by itself, once its worker has asked for end notices."""

    def prepared(fleet: Fleet, team: Team) -> None:
        name = default_ended_topic(team.topic)
        team.until("it had notices", lambda: name in [topic.name for topic in fleet.ask(lambda mq: mq.topics.list())])
        play(fleet, team)

    @wraps(play)
    def for_each(fleet: Fleet) -> None:
        fleet.each(partial(prepared, fleet))

    SCENARIOS.append(for_each)
    return for_each


@scenario
def queue_without_notices(fleet: Fleet, team: Team) -> None:
    """The suite creates its queues without ``ended_topic``, as a publisher with few rights does."""
    _stop_workers(team)
    fleet.ask(lambda mq: mq.topics.delete(default_ended_topic(team.topic)))
    team.send("early", "late", delay_s=HOUR_S)
    [warning] = _cancel(fleet, team, "early")
    assert "start a worker" in warning
    team.start_worker()
    team.send("first")
    team.until("the worker had started", partial(team.outcome, "first"))
    team.until("the warnings had ended", lambda: not _warnings(fleet, partial(_cancel_all, team, "another")))
    assert not _cancel(fleet, team, "late")
    _await_ending(team, "late")
    assert "ended_topic" not in fleet.ask(lambda mq: mq.topics.describe(team.topic)).config


@scenario
def cancellation_after_a_purge(fleet: Fleet, team: Team) -> None:
    _stop_workers(team)
    flood = [f"flood{number}" for number in range(3 * PREFETCH)]
    team.send(*flood)
    team.control("purge_all")
    team.send("target", delay_s=HOUR_S)
    [warning] = _cancel(fleet, team, "target")
    assert "no worker reads" in warning
    team.start_worker()
    team.until("all tasks had ended", lambda: set(team.endings()) == {*flood, "target"})
    assert team.endings().index("target") <= 2 * PREFETCH


@scenario
def database_restart(fleet: Fleet, team: Team) -> None:
    team.send("before", "after", delay_s=HOUR_S)
    _cancel(fleet, team, "before")
    _await_ending(team, "before")
    team.restart_database()
    _cancel(fleet, team, "after")
    _await_ending(team, "after")


@scenario
def old_workers_retry(fleet: Fleet, team: Team) -> None:
    """The suite is the worker. As in release 0.5.0, it ignores the cancellation and does not mark its retry."""

    async def run_and_retry(mq: corgi.Corgi) -> None:
        async with mq.receiver(team.topic, group=GROUP) as receiver:
            [task] = await receiver.receive()
            assert (await mq.jobs.cancel(f"{task.topic}/{task.partition}@{task.offset}", group=GROUP)).running
            await mq.publish(team.topic, task.value, headers=task.headers, delay=HOUR_S)
            await task.ack()

    _stop_workers(team)
    team.send("target")
    fleet.ask(run_and_retry)
    team.start_worker()
    _await_ending(team, "target")
    assert not team.stats().delayed


@scenario
def rates_of_other_keys(fleet: Fleet, team: Team) -> None:
    if not team.driver.prefetches:
        return  # nor has it keys
    team.control("configure", key_rate="1/h")
    held, others = ("first-held", "second-held"), ("third", "fourth")
    for name in held:
        team.send(name, key=name)
    team.until("the slots were full", lambda: len(team.starts()) == len(held))
    for name in others:
        team.send(name, key=name)
    team.until("the others were prefetched", lambda: team.stats().running == len(held + others))
    _cancel(fleet, team, held[0])
    team.release(*held)
    team.until("the others had run", lambda: all(team.outcome(name) == "done" for name in others))
    team.control("configure", key_rate=None)


@scenario
def cancel_all_of_one_name(fleet: Fleet, team: Team) -> None:
    team.control("pause")
    team.send("ready")
    team.send("delayed", delay_s=HOUR_S)
    _, task_name = team.identity("ready")
    assert fleet.ask(partial(_cancel_all, team, "another")) == 0
    assert fleet.ask(partial(_cancel_all, team, task_name)) == 2
    team.control("resume")
    for name in ("ready", "delayed"):
        _await_ending(team, name)
    assert not team.starts()


def _stop_workers(team: Team) -> None:
    team.send("ping")  # a worker that is still starting does not stop gracefully
    team.until("the worker was running", partial(team.outcome, "ping"))
    for name in list(team.workers):
        team.stop_worker(name)


def _await_ending(team: Team, name: str) -> None:
    team.until(f"{name} had an outcome", partial(team.outcome, name))
    assert "cancelled" in team.outcome(name)
    team.until(f"the framework's hook had seen {name}", lambda: name in team.endings())


def _cancel(fleet: Fleet, team: Team, name: str) -> list[str]:
    task_id, _ = team.identity(name)
    return _warnings(fleet, lambda mq: mq.jobs.cancel(task_id, group=GROUP, topic=team.topic))


async def _cancel_all(team: Team, task_name: str, mq: corgi.Corgi) -> int:
    return await mq.jobs.cancel_all(team.topic, group=GROUP, task_name=task_name)


def _warnings(fleet: Fleet, action: Callable) -> list[str]:
    async def act(mq: corgi.Corgi) -> list[str]:
        warnings: list[str] = []
        with group_warnings_to(warnings.append):
            await action(mq)
        return warnings

    return fleet.ask(act)
