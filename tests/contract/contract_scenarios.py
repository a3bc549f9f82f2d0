"""The scenarios that every worker must pass, whatever its framework. Each counts every start of every task."""

import os
import signal
import threading
import time
from collections.abc import Collection, Mapping

from apps.contract_terms import ATTEMPTS, PREFETCH_MAX, SESSION_S, SLOTS
from contract_fleet import Fleet, Team, pause

import corgi
from corgi.base.jobs.job_headers import FOLLOWS, FOLLOWS_ELSEWHERE
from corgi.wire.queue_messages import ALONE_FROM_CRASHES

RUNNING = ("first-held", "second-held")
WAITING = tuple(f"waiting{number}" for number in range(6))
LATER = tuple(f"later{number}" for number in range(4))
BACKLOG = tuple(f"backlog{number}" for number in range(PREFETCH_MAX + SLOTS))  # too many for one worker to hold
FILLER_BYTES = 50_000
OUTAGE_S = 35  # longer than a session, and than the SDK's default publish timeout
REFUSAL_S = 15  # how soon a publish fails without a cluster, on a busy machine
PUBLISH_TIMEOUT_S = 60  # of a driver that outwaits stalls
MEASURED_S = 6  # after which every node knows a topic's size
assert len(RUNNING) == SLOTS


def leader_killed(fleet: Fleet) -> None:
    """A failover repeats no task, whether it is running, prefetched or being sent."""
    fleet.each(occupy)
    fleet.cluster.kill(fleet.leader())
    fleet.each(lambda team: (team.release(RUNNING[0]), team.send(*LATER)))
    fleet.each(lambda team: finish(team, (*WAITING, *LATER)))
    fleet.each(verify_failover)
    fleet.start_nodes()


def rolling_restart(fleet: Fleet) -> None:
    """Tasks keep running, and keep their leases, while each node restarts."""
    fleet.each(occupy)
    fleet.each(lambda team: team.release(RUNNING[0]))
    for number, name in zip(sorted(range(1, 4), key=fleet.leader().__ne__), LATER, strict=False):
        fleet.stop_node(number)
        fleet.each(lambda team, name=name: (team.send(name), finish(team, [name])))
        fleet.start_nodes()
    fleet.each(verify_failover)


def outage(fleet: Fleet) -> None:
    """All nodes are down for longer than any lease. Workers survive, and neither lose nor repeat a task.

    One task finishes at the start of the outage, and one after its lease has expired. Their slots are then free for
    prefetched tasks, of which one is still running when the cluster returns.
    """
    straddling = "third-held"

    def check(team: Team) -> None:
        finish(team, RUNNING)
        team.until("the held task started", lambda: team.starts()[straddling])
        team.send(*LATER)
        finish(team, LATER)
        verify(team, {"refused": (0, 1)} | dict.fromkeys(RUNNING * team.driver.timed_leases, (1, 2)))

    fleet.each(lambda team: occupy(team, (straddling, *WAITING)))
    fleet.kill_nodes()
    began = time.monotonic()
    fleet.each(lambda team: (team.release(RUNNING[0]), refuse(team)))
    pause(began + 2 * SESSION_S - time.monotonic())
    fleet.each(lambda team: team.release(RUNNING[1]))
    pause(began + OUTAGE_S - time.monotonic())
    fleet.start_nodes()
    fleet.each(check)


def stall(fleet: Fleet) -> None:
    """All nodes freeze with their connections open. A task that is sent meanwhile is stored at most once."""
    fleet.each(lambda team: (team.send(WAITING[0]), verify(team)))
    fleet.signal_nodes(signal.SIGSTOP)
    resume = threading.Timer(REFUSAL_S, fleet.signal_nodes, [signal.SIGCONT])
    resume.start()
    fleet.each(lambda team: team.send("stalled") if team.driver.outwaits_stalls else refuse(team))
    resume.join()
    fleet.each(lambda team: (send_eventually(team, LATER[0]), verify(team, {"refused": (0, 1)})))


def sigterm(fleet: Fleet) -> None:
    """A stopping worker returns its prefetched tasks at once and for free, takes no others, and finishes its own."""

    def deploy(team: Team) -> None:
        occupy(team)
        (old,) = team.workers
        team.workers[old].terminate()
        team.until("the prefetched tasks were returned", lambda: team.stats().running == SLOTS)
        assert not (charged := team.charged(len(WAITING))), f"attempts were used by {charged}"
        team.start_worker()
        finish(team, WAITING)
        team.release(RUNNING[0])
        finish(team, RUNNING[:1])
        team.send(*LATER)
        finish(team, LATER)
        team.release(RUNNING[1])
        team.await_exit(old)
        assert set(team.starts(old)) == set(RUNNING)
        verify(team)

    fleet.each(deploy)


def sigkill(fleet: Fleet) -> None:
    """A dead worker loses its leases within seconds. Only the tasks that were running start again."""

    def crash(team: Team) -> None:
        occupy(team)
        team.kill_workers()
        team.until("the leases ended", lambda: team.stats().running == 0, SESSION_S + 5)
        assert (charged := team.charged(len(team.sent))) <= set(RUNNING), f"attempts were used by {charged}"
        team.start_worker()
        verify(team, dict.fromkeys(RUNNING, (2,)))

    fleet.each(crash)


def poison(fleet: Fleet) -> None:
    """A task that kills its worker is dead-lettered. The tasks that run or wait beside it are not."""

    def crash_repeatedly(team: Team) -> None:
        team.supervised = True
        occupy(team, (WAITING[0], "poison", *WAITING[1:]))
        team.release(RUNNING[0])
        team.until("the poison task started", lambda: team.starts()["poison"])
        pause(1)
        team.release(RUNNING[1])
        team.until("the poison task was dead-lettered", team.dead_letters)
        # The crashes before isolation are free, and the first may not even be reported. A new leader counts from zero,
        # as when the node of an earlier scenario takes its group back. Each crash may interrupt other tasks.
        most = ATTEMPTS + (1 + ALONE_FROM_CRASHES) * (1 + (fleet.tenure() != tenure))
        starts = dict.fromkeys(team.sent, range(1, most + 1)) | {"poison": range(ATTEMPTS, most + 1)}
        verify(team, starts, failed={"poison"})

    tenure = fleet.tenure()
    fleet.each(crash_repeatedly)


def blocked_loop(fleet: Fleet) -> None:
    """A task that blocks its event loop for longer than a session keeps its lease, though another worker is idle."""

    def block(team: Team) -> None:
        team.send("task-blocking")
        team.until("the task started", team.starts)
        began, idle = time.monotonic(), team.start_worker()
        pause(began + SESSION_S * 1.5 - time.monotonic())
        assert not team.starts(idle), "the task was delivered to another worker"
        assert team.stats().running == 1
        verify(team)

    fleet.each(block)


def late_cluster(fleet: Fleet) -> None:
    """A framework's worker that starts before the cluster waits for it."""
    fleet.each(Team.kill_workers)
    fleet.kill_nodes()
    fleet.each(lambda team: team.driver.outlives_cluster and team.start_worker())
    pause(2 * SESSION_S)
    fleet.start_nodes()
    fleet.each(lambda team: (team.workers or team.start_worker(), send_eventually(team, LATER[0]), verify(team)))


def new_incarnation(fleet: Fleet) -> None:
    """The cluster is founded again under its old ID. Workers and publishers continue in the new one."""
    _replace_cluster(fleet, same_id=True)


def new_cluster(fleet: Fleet) -> None:
    """A cluster with another ID takes over the addresses. Workers and publishers continue in the new one."""
    _replace_cluster(fleet, same_id=False)


def _replace_cluster(fleet: Fleet, *, same_id: bool) -> None:
    def continue_(team: Team) -> None:
        team.forget_cluster()
        if not team.driver.outlives_cluster:  # the application decides what to do with "cluster-replaced"
            team.kill_workers()
            team.create_topic()
            team.start_worker()
        send_eventually(team, LATER[0])
        team.send(*LATER[1:])
        verify(team, dict.fromkeys(RUNNING, (1,)) | dict.fromkeys(WAITING, (0, 1)))

    fleet.each(occupy)
    fleet.found_again(same_id=same_id)
    fleet.each(continue_)


def key_order(fleet: Fleet) -> None:
    """The tasks of a key run one at a time and in order, although a slot is free. Other keys do not wait for them."""

    def check(team: Team) -> None:
        team.send(RUNNING[0], *WAITING, key="tenant")
        team.until("the first task started", team.starts)
        team.send(LATER[0], key="other")
        finish(team, LATER[:1])
        assert list(team.starts()) == [RUNNING[0], LATER[0]]
        verify(team)
        assert list(team.starts())[2:] == list(WAITING)

    fleet.each(check)


def key_concurrency(fleet: Fleet) -> None:
    """With a key concurrency, that many tasks of a key run at once, and no worker receives a further one."""

    def check(team: Team) -> None:
        team.control("configure", key_concurrency=SLOTS)
        team.send(*RUNNING, *WAITING, key="tenant")
        team.until("two tasks of the key started", lambda: len(team.starts()) >= SLOTS)
        if not team.driver.prefetches:  # then only a worker with a free slot asks for more
            team.start_worker()
            team.send(LATER[0], key="other")
            finish(team, LATER[:1])
        pause(1)
        team.until("only two tasks were in flight", lambda: team.stats().running == SLOTS)
        assert team.starts().keys() - set(LATER) == set(RUNNING)
        verify(team)
        team.control("configure", key_concurrency=None)

    fleet.each(check)


def priorities(fleet: Fleet) -> None:
    """Urgent tasks overtake a backlog. One of the first deliveries may be the share of the lower priority."""
    routine, urgent = [f"{name}-held" for name in WAITING], [f"{name}-held" for name in LATER]

    def check(team: Team) -> None:
        team.control("pause")
        team.send(*routine)
        team.send(*urgent, priority=5)
        team.control("resume")
        team.until("the slots were full", lambda: len(team.starts()) >= SLOTS)
        assert len(team.starts().keys() & routine) <= 1, f"the first tasks were {list(team.starts())}"
        verify(team)

    fleet.each(check)


def expiry(fleet: Fleet) -> None:
    """A task that expires while it waits never starts, and is not a dead letter."""

    def check(team: Team) -> None:
        team.control("pause")
        team.send("stale", expires_s=1)
        team.send("fresh", expires_s=3_600)
        pause(1.5)
        team.control("resume")
        verify(team, team.discard("stale"))

    fleet.each(check)


def paused(fleet: Fleet) -> None:
    """During a pause, running tasks finish and no other starts, even if it was prefetched. None uses an attempt."""

    def check(team: Team) -> None:
        occupy(team)
        team.control("pause")
        team.release(*RUNNING)
        finish(team, RUNNING)
        team.until("no task was in flight", lambda: not team.stats().running)
        pause(1)
        assert set(team.starts()) == set(RUNNING)
        assert (team.stats().ready, team.stats().retrying) == (len(WAITING), 0)
        team.control("resume")
        verify(team)

    fleet.each(check)


def purged(fleet: Fleet) -> None:
    """A purge counts the waiting and the prefetched tasks, and none of them starts. Running and later ones finish."""

    def check(team: Team) -> None:
        occupy(team)
        assert (count := team.control("purge_all")) == len(WAITING), f"{count} tasks were purged"
        team.send(*LATER)
        verify(team, team.discard(*WAITING))

    fleet.each(check)


def full_queue(fleet: Fleet) -> None:
    """A running task can send a task to its own queue while that is full, so that the queue drains."""

    def check(team: Team) -> None:
        team.send("parent-held")
        team.until("the parent started", lambda: team.starts()["parent-held"])
        fleet.ask(lambda mq: mq.topics.alter(team.topic, max_bytes=1))
        pause(MEASURED_S)
        team.release("parent-held")
        finish(team, ["child"])
        fleet.ask(lambda mq: mq.topics.alter(team.topic, max_bytes=-1))
        verify(team, {"child": (1,)})

    fleet.each(check)


SCENARIOS = (
    key_order, key_concurrency, priorities, expiry, paused, purged, full_queue,
    leader_killed, sigterm, sigkill, poison, blocked_loop, rolling_restart, outage, stall, late_cluster,
    new_incarnation, new_cluster,
)  # fmt: skip


# Scenarios that need a fleet of their own


def address_gone(fleet: Fleet) -> None:
    """The only configured node stops permanently. Running workers, the publisher and the gateway use the others.

    No task has finished by then, so a client that opens only for the first result must find the other nodes too.
    """

    def check(team: Team) -> None:
        team.send("task-blocking")
        team.until("the blocking task started", lambda: team.starts()["task-blocking"])
        pause(SESSION_S * 1.5)
        assert team.stats().running == SLOTS, "a lease was lost"
        team.release("task-blocking")
        team.send(*WAITING)
        if team.driver.uses_gateway:
            team.send(LATER[0], token=token)
        verify_failover(team)

    fleet.ask(lambda mq: mq.users.add("newcomer", admin=True))
    token = fleet.ask(lambda mq: mq.tokens.create("newcomer")).secret
    fleet.each(lambda team: (team.send(RUNNING[0]), team.until("a task started", team.starts)))
    (node,) = fleet.configured
    fleet.stop_node(node.node)
    fleet.each(check)


def full_disks(fleet: Fleet) -> None:
    """Full disks refuse new tasks. Workers drain the backlog, also one that starts only now, and store the results.

    An adapter's task sends its next step. The last results are stored after other tasks' steps have used up their
    part of the reserve.
    """

    def drain(team: Team) -> None:
        refuse(team, PUBLISH_TIMEOUT_S * team.driver.outwaits_stalls + REFUSAL_S)
        late = team.start_worker()
        team.until("the new worker started a task", lambda: team.starts(late))
        team.release(RUNNING[0], "parent-held")
        finish(team, [RUNNING[0], *BACKLOG, *["child"] * team.driver.adapter])

    def check(team: Team) -> None:
        # A full leader hands over to a node that still has space.
        repeated = RUNNING if team.driver.drops_acks and fleet.tenure() != tenure else ()
        verify(team, dict.fromkeys(repeated, (1, 2)) | {"refused": (0,), "child": (int(team.driver.adapter),)})

    tenure = fleet.tenure()
    fleet.each(lambda team: occupy(team, (*BACKLOG, *["parent-held"] * team.driver.adapter)))
    fill_disks(fleet, "filler")
    fleet.each(drain)
    fill_disks(fleet, "fan-out", {FOLLOWS: FOLLOWS_ELSEWHERE})  # as a large fan-out would
    fleet.each(check)
    assert fleet.ask(lambda mq: refuses_filler(mq, "probe")), "the disks have not stayed full"


# Steps


def occupy(team: Team, waiting: Collection[str] = WAITING) -> None:
    """Fill the worker's slots with held tasks, and its buffer with waiting ones."""
    for name in RUNNING:
        team.send(name)
        team.until(f"{name} started", lambda name=name: team.starts()[name])
    team.send(*waiting)
    if team.driver.prefetches:
        team.until("the worker prefetched a task", lambda: team.stats().running > SLOTS)


def finish(team: Team, names: Collection[str]) -> None:
    team.until(f"{', '.join(names)} finished", lambda: team.finishes().keys() >= set(names))


def refuse(team: Team, within_s: float = REFUSAL_S) -> None:
    """Check that a publish that the cluster cannot store fails soon, with the framework's own error."""
    began = time.monotonic()
    reply = team.try_to_send("refused")
    assert reply.get("own"), f"expected the framework's error, got {reply.get('error')}"
    assert (seconds := time.monotonic() - began) < within_s, f"the publish failed only after {seconds:.0f} s"


def fill_disks(fleet: Fleet, topic: str, headers: Mapping[str, bytes] | None = None) -> None:
    """Publish messages with these headers until the nodes keep refusing them for lack of space.

    Each call needs its own topic, because a refused message can delay the client's later ones for that partition.
    """
    while not fleet.ask(lambda mq: refuses_filler(mq, topic, headers)):
        pass


async def refuses_filler(mq: corgi.Corgi, topic: str, headers: Mapping[str, bytes] | None = None) -> bool:
    await mq.topics.create(topic, partitions=1, exist_ok=True)
    try:
        await mq.publish(topic, os.urandom(FILLER_BYTES), headers=headers, timeout="3s")
    except corgi.CorgiError as error:
        if error.code != "disk-full":
            raise
        return True
    return False


def send_eventually(team: Team, name: str) -> None:
    """Wait until the publisher has found the cluster again, and then send a task."""
    team.until("the publisher recovered", lambda: not team.try_to_send("probe"))
    team.send(name)


def verify_failover(team: Team) -> None:
    verify(team, dict.fromkeys(team.sent, (1, 2)) if team.driver.drops_acks else None)


def verify(team: Team, starts: Mapping[str, Collection[int]] | None = None, failed: Collection[str] = ()) -> None:
    """Let all tasks finish. Then check that each has its result, and started once or as often as ``starts`` allows."""

    def empty() -> bool:
        stats = team.stats()
        return not stats.unsettled

    team.release(*team.sent, *team.starts())
    finish(team, [name for name in team.sent if name not in failed])
    team.until("every task was acknowledged", lambda: empty() and empty())  # a task may move between two counts
    allowed, counted = dict.fromkeys(team.sent, (1,)) | dict(starts or {}), team.starts()
    wrong = {name: counted[name] for name, counts in allowed.items() if counted[name] not in counts}
    assert not wrong, f"wrong numbers of starts: {wrong}"
    assert team.dead_letters() == len(failed), f"{team.dead_letters()} dead letters"
    for name in team.sent if team.driver.adapter or team.driver.results else ():
        expected = "failed" if name in failed else "done"
        team.until(f"{name} had a result", lambda name=name: team.outcome(name))
        assert team.outcome(name) == expected, f"the result of {name} is not {expected}"
