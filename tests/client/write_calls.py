"""Every write of the SDK, each with its scene and with a way to see its effect (ADR 81).

Each function takes a client and a name that is the row's own, for its topic or user. ``call`` also takes the result of
``scene``. Rows with the same name before the colon are forms of one method.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

import corgi
from corgi.client.transport.requests import ask_for
from corgi.wire.user_messages import ListUsers, ListUsersReply

G = {"group": "g"}
NEVER = "0 3 29 2 *"
KEYS = ("a", "d")  # of different partitions, and so of different Paxos groups
TIMEOUT_S = 2


class Write(NamedTuple):
    """One row.

    Attributes:
        observe: Returns a value that changes if the call has any effect. None is for a change of the whole cluster.
        topic: The settings of its topic, or None if it has none.
        is_batched: It is a plain publish, and not a request.
        is_possible: It succeeds in the test's cluster.
        excuses: The outages in which it may succeed without an effect, or be in doubt although it was refused.
    """

    call: Callable
    observe: Callable | None
    scene: Callable | None = None
    topic: dict | None = {}  # noqa: RUF012 - never changed
    is_batched: bool = False
    is_possible: bool = True
    excuses: tuple[str, ...] = ()


QUEUES = {"queues": True}
RESULTS = {"queues": True, "keyless": True, "results": "1h", "results_group": "g"}


# -- observers --------------------------------------------------------------------------------------------------------


async def messages(mq, name):
    return [message.value async for message in mq.replay(name)]


async def copies(mq, name):
    topics = [one.name for one in await mq.topics.list() if one.name.startswith(f"{name}.")]
    return [value for one in topics for value in await messages(mq, one)]


async def timers(mq, name):
    return [(one.id, one.due) for one in (await mq.timers.page(name)).items]


async def topic(mq, name):
    return [(one.name, one.config) for one in await mq.topics.list() if one.name.split(".")[0] == name]


async def schedules(mq, name):
    return [one.name for one in await mq.schedules.list(name)]


async def prepared(mq, name):
    return [one.id for one in await mq.transactions() if one.id == name]


async def offsets(mq, name):
    names = [one.name for one in await mq.groups.list()]
    return name in names and [(unit.partition, unit.checkpoint) for unit in (await mq.groups.describe(name)).units]


async def jobs(mq, name):
    counts = await mq.queues.stats(name, **G)
    return counts.ready, counts.running, counts.retrying, counts.delayed, counts.dead


async def journals(mq, name):
    return [value for value in await messages(mq, f"{name}.steps") if b"approval" in (value or b"")]


async def group_names(mq, name):
    return [group.name for group in await mq.groups.list()]


async def controls(mq, name):
    return await mq.queues.controls(name, **G)


async def lease_ends(mq, name):
    return [job.id for job in (await mq.jobs.list(name, state="running", **G)).items]


async def backoffs(mq, name):
    """Return whether each retry still waits. Its ``due_ms`` varies with the clock of the leader."""
    return [job.due_ms > 0 for job in (await mq.jobs.list(name, state="retrying", **G)).items]


async def rules(mq, name):
    reply = await ask_for(mq._shell, ListUsers(""), ListUsersReply)
    return [rule for rule in reply.rules if name in repr(rule)]


async def user(mq, name):
    return [one for one in await mq.users.list() if name in one.name]


async def is_id_free(mq, name):
    return not (await mq.publish(name, b"probe", dedup_id="id")).duplicate


# -- scenes -----------------------------------------------------------------------------------------------------------


async def two_messages(mq, name):
    return [await mq.publish(name, b"old", key=key) for key in KEYS]


async def a_flow(mq, name):
    job = await mq.submit(name, b"")
    await job.send("first", 0)  # this creates the topic of the journals
    return job


async def a_timer(mq, name):
    return await mq.publish(name, b"old", key="a", delay="1h")


async def a_named_timer(mq, name):
    return await mq.publish(name, b"old", delay="1h", timer_id="name")


async def a_schedule(mq, name):
    await mq.schedules.put(name, name, b"tick", cron=NEVER)


async def a_prepared(mq, name):
    return await mq.prepare(name, b"new", producer=name, id=name, check_after="1h")


async def an_open_transaction(mq, name):
    await a_prepared(mq, name)
    return next(one for one in await mq.transactions() if one.id == name)


async def a_group(mq, name):
    await two_messages(mq, name)
    await checkpoint(mq, name, None, offset=0)


async def a_filter(mq, name):
    await mq.groups.set_filter(name, name, {"type": "a"})


async def two_jobs(mq, name):
    await a_queue_group(mq, name)
    await two_messages(mq, name)


async def a_task(mq, name):
    await a_queue_group(mq, name)
    receipt = await mq.publish(name, b"old", key="a", headers={"task": "mail"})
    return f"{name}/{receipt.partition}@{receipt.offset}"


async def a_lease(mq, name):
    await a_task(mq, name)
    [leased] = await mq.leases.receive(name, lease="1h", wait="10s", **G)
    return leased


async def a_retry(mq, name):
    leased = await a_lease(mq, name)
    await settle(mq, name, leased, "retry", after="1h")
    return (await mq.jobs.list(name, state="retrying", **G)).items[0].id


async def a_letter(mq, name):
    leased = await a_lease(mq, name)
    await settle(mq, name, leased, "reject")
    return leased.message


async def a_queue_group(mq, name):
    await mq.groups.create("g", name)


async def a_paused_queue(mq, name):
    await a_queue_group(mq, name)
    await mq.queues.pause(name, key="a", **G)


async def a_received(mq, name):
    await a_task(mq, name)
    return await anext(aiter(await mq.receiver(name, **G).__aenter__()))


async def a_recorded_failure(mq, name):
    message = await a_received(mq, name)
    await message.record_failure("creates the dead-letter topic", dead_letter=True)
    return message


async def a_user(mq, name):
    await mq.users.add(name, monitor=True)


async def rotating_user(mq, name):
    await a_user(mq, name)
    await mq.users.set_password(name, "old")
    await mq.users.set_password(name, "new", keep_old=True)


async def a_token(mq, name):
    await a_user(mq, name)
    return await mq.tokens.create(name)


# -- calls of several steps -------------------------------------------------------------------------------------------


async def transact(mq, name, keys, transactional_name="", **options):
    async with mq.atomic(transactional_name, timeout=TIMEOUT_S) as tx:
        for key in keys:
            tx.publish(name, b"new", key=key, **options)


async def checkpoint(mq, name, _, offset=1):
    async with mq.atomic(timeout=TIMEOUT_S) as tx:
        tx.checkpoint(name, name, 0, offset)


async def publish_many(mq, name, _):
    (await mq.publish_many(name, [b"new"])).raise_first()


async def settle(mq, name, leased, action, **options):
    for error in filter(None, await mq.leases.settle(name, [corgi.Verdict(leased.receipt, action, **options)])):
        raise error


async def acknowledge(mq, _name, message):
    await settled(mq, message.ack())


async def reject(mq, _name, message):
    await settled(mq, message.reject("bad"))


async def record_failure(mq, _name, message):
    await settled(mq, message.record_failure("bad", dead_letter=True))


async def settled(mq, settlement):
    """A receiver repeats a settlement for as long as it has the lease, so only its end reports an error."""
    await asyncio.wait([asyncio.ensure_future(settlement)], timeout=TIMEOUT_S)
    if not settlement.done:
        await mq.__aexit__(Exception, Exception(), None)
    await settlement


async def request(mq, name, _):
    try:
        await mq.request(name, b"new", timeout=TIMEOUT_S)
    except corgi.CorgiError as error:
        if error.code != "no-worker":
            raise


def publishing(**options):
    return lambda mq, name, _: mq.publish(name, b"new", **options)


def letters(method):
    return Write(lambda mq, n, _: getattr(mq.dead_letters(n, **G), method)(), jobs, a_letter, QUEUES)


def of_user(call, scene=a_user, observe=user):
    return Write(call, observe, scene, None)


def of_cluster(call, scene=None, *, is_possible=True):
    return Write(lambda mq, *_: call(mq), None, scene and (lambda mq, _: scene(mq)), None, is_possible=is_possible)


T = {"timeout": TIMEOUT_S}
SUBJECT = "oidc:corp:user:"

WRITES = {
    "Corgi.publish": Write(publishing(), messages, is_batched=True),
    "Corgi.publish:timeout": Write(publishing(timeout=1), messages, is_batched=True),
    "Corgi.publish:leader": Write(publishing(acks="leader"), messages, is_batched=True, excuses=("minority",)),
    "Corgi.publish:delay": Write(publishing(delay="1h"), timers),
    "Corgi.publish:dedup_id": Write(publishing(dedup_id="id"), messages),
    "Corgi.publish:timer_id": Write(publishing(delay="1h", timer_id="name"), timers),
    "Corgi.publish:replace": Write(publishing(delay="2h", timer_id="name", replace=True), timers, a_named_timer),
    "Corgi.publish_nowait": Write(lambda mq, n, _: mq.publish_nowait(n, b"new"), messages, is_batched=True),
    "Corgi.publish_many": Write(publish_many, messages, is_batched=True),
    "Topic.publish": Write(lambda mq, n, _: mq.topic(n).publish(b"new"), messages, is_batched=True),
    "Corgi.atomic": Write(lambda mq, n, _: transact(mq, n, "a"), messages),
    "Corgi.atomic:two phases": Write(lambda mq, n, _: transact(mq, n, KEYS), messages),
    "Corgi.atomic:named": Write(lambda mq, n, _: transact(mq, n, KEYS, n), messages),
    "Corgi.atomic:delay": Write(lambda mq, n, _: transact(mq, n, "a", delay="1h"), timers),
    "Corgi.atomic:checkpoint": Write(checkpoint, offsets, two_messages),
    "Corgi.prepare": Write(lambda mq, n, _: a_prepared(mq, n), prepared),
    "Corgi.settle": Write(lambda mq, _, one: mq.settle(one, commit=True), messages, an_open_transaction),
    "Prepared.commit": Write(lambda _, __, one: one.commit(), messages, a_prepared),
    "Prepared.rollback": Write(lambda _, __, one: one.rollback(), prepared, a_prepared),
    "Corgi.submit": Write(lambda mq, n, _: mq.submit(n, b"new"), messages, topic=RESULTS, is_batched=True),
    "Corgi.submit:dedup_id": Write(lambda mq, n, _: mq.submit(n, b"new", dedup_id="id"), messages, topic=RESULTS),
    "Corgi.submit:name": Write(lambda mq, n, _: mq.submit(n, b"new", name="n"), messages, a_flow, RESULTS),
    "Corgi.submit:debounce": Write(
        lambda mq, n, _: mq.submit(n, b"new", key="k", debounce="1h"), timers, topic=RESULTS
    ),
    "Corgi.request": Write(request, messages, topic=RESULTS, is_batched=True),
    "Corgi.submit_batch": Write(lambda mq, n, _: mq.submit_batch(n, [b"a", b"b"]), messages, topic=RESULTS),
    "SubmittedJob.cancel": Write(lambda _, __, job: job.cancel(), jobs, lambda mq, n: mq.submit(n, b""), RESULTS),
    "SubmittedJob.send": Write(lambda _, __, job: job.send("approval", 1), journals, a_flow, RESULTS),
    "JobBatch.cancel_jobs": Write(
        lambda _, __, batch: batch.cancel_jobs(), jobs, lambda mq, n: mq.submit_batch(n, [b"a", b"b"]), RESULTS
    ),
    "Timer.cancel": Write(lambda _, __, timer: timer.cancel(), timers, a_timer),
    "Timers.cancel": Write(lambda mq, n, _: mq.timers.cancel("name", topic=n), timers, a_named_timer),
    "Timers.fire": Write(lambda mq, _, timer: mq.timers.fire(timer.id), messages, a_timer),
    "Timers.fire:name": Write(lambda mq, n, _: mq.timers.fire("name", topic=n), messages, a_named_timer),
    "Timers.fire_all": Write(lambda mq, n, _: mq.timers.fire_all(n), messages, a_timer),
    "Schedules.put": Write(lambda mq, n, _: a_schedule(mq, n), schedules),
    "Schedules.delete": Write(lambda mq, n, _: mq.schedules.delete(n, n), schedules, a_schedule),
    "Schedules.fire": Write(lambda mq, n, _: mq.schedules.fire(n, n), messages, a_schedule, is_batched=True),
    "Topics.create": Write(lambda mq, n, _: mq.topics.create(n, partitions=1, **T), topic, topic=None),
    "Topics.create:results": Write(
        lambda mq, n, _: mq.topics.create(n, partitions=1, **RESULTS, **T), topic, topic=None
    ),
    "Topics.alter": Write(lambda mq, n, _: mq.topics.alter(n, retention_ms=10**9, **T), topic),
    "Topics.delete": Write(lambda mq, n, _: mq.topics.delete(n, **T), topic),
    "Topics.delete:results": Write(lambda mq, n, _: mq.topics.delete(n, **T), topic, topic=RESULTS),
    "Topics.trim": Write(lambda mq, n, _: mq.topics.trim(n, {0: 1, 1: 1}, **T), messages, two_messages),
    "Topics.free_dedup_id": Write(lambda mq, n, _: mq.topics.free_dedup_id(n, "id"), is_id_free, is_id_free),
    "Groups.reset": Write(lambda mq, n, _: mq.groups.reset(n, n, "latest", **T), offsets, a_group),
    "Groups.delete": Write(lambda mq, n, _: mq.groups.delete(n, **T), offsets, a_group),
    "Groups.create": Write(lambda mq, n, _: mq.groups.create("g", n), group_names, topic=QUEUES),
    "Groups.set_filter": Write(lambda mq, n, _: mq.groups.set_filter(n, n, {"type": "a"}, **T), topic),
    "Groups.remove_filter": Write(lambda mq, n, _: mq.groups.remove_filter(n, n, **T), topic, a_filter),
    "Queues.pause": Write(lambda mq, n, _: mq.queues.pause(n, **G), controls, a_queue_group, QUEUES),
    "Queues.resume": Write(lambda mq, n, _: mq.queues.resume(n, key="a", **G), controls, a_paused_queue, QUEUES),
    "Queues.configure": Write(lambda mq, n, _: mq.queues.configure(n, key_concurrency=2, **G), controls, topic=QUEUES),
    "Queues.purge": Write(lambda mq, n, _: mq.queues.purge(n, "a", **G), jobs, two_jobs, QUEUES),
    "Queues.purge_all": Write(lambda mq, n, _: mq.queues.purge_all(n, delayed=False, **G), jobs, two_jobs, QUEUES),
    "Queues.reopen": Write(
        lambda mq, n, one: mq.queues.reopen(n, one.partition, [one.offset], **G), jobs, a_letter, QUEUES
    ),
    "Jobs.cancel": Write(lambda mq, _, id_: mq.jobs.cancel(id_, **G), jobs, a_task, QUEUES),
    "Jobs.cancel_all": Write(lambda mq, n, _: mq.jobs.cancel_all(n, task_name="mail", **G), jobs, a_task, QUEUES),
    "Jobs.run_now": Write(lambda mq, _, id_: mq.jobs.run_now(id_, **G), backoffs, a_retry, QUEUES),
    "Jobs.run_all_now": Write(
        lambda mq, n, _: mq.jobs.run_all_now(n, state="retrying", **G), backoffs, a_retry, QUEUES
    ),
    "Leases.settle": Write(lambda mq, n, one: settle(mq, n, one, "ack"), jobs, a_lease, QUEUES),
    "Leases.settle:retry": Write(lambda mq, n, one: settle(mq, n, one, "retry", after="1h"), jobs, a_lease, QUEUES),
    "Leases.settle:reject": Write(lambda mq, n, one: settle(mq, n, one, "reject"), jobs, a_lease, QUEUES),
    "Leases.extend": Write(
        lambda mq, n, one: mq.leases.extend(n, one.receipt, 1), lease_ends, a_lease, QUEUES, excuses=("overloaded",)
    ),
    "Received.ack": Write(acknowledge, lambda mq, n: mq.queues.peek(n, "a", **G), a_received, QUEUES),
    "Received.reject": Write(  # a closing receiver does not wait for its request, which may still be sent
        reject,
        lambda mq, n: mq.queues.peek(n, "a", **G),
        a_received,
        QUEUES,
        excuses=("never connected", "cut before sending", "overloaded"),
    ),
    "Received.record_failure": Write(record_failure, copies, a_recorded_failure, QUEUES),
    "DeadLetters.drop": letters("drop"),
    "DeadLetters.replay": letters("replay"),
    "DeadLetters.retry": letters("retry"),
    "Users.add": of_user(lambda mq, n, _: a_user(mq, n), None),
    "Users.remove": of_user(lambda mq, n, _: mq.users.remove(n)),
    "Users.grant": of_user(lambda mq, n, _: mq.users.grant(n, publish="t")),
    "Users.revoke": of_user(lambda mq, n, _: mq.users.revoke(n, monitor=True)),
    "Users.set_quota": of_user(lambda mq, n, _: mq.users.set_quota(n, connections=1)),
    "Users.lock_out": of_user(lambda mq, n, _: mq.users.lock_out(SUBJECT + n), None, rules),
    "Users.unlock": of_user(
        lambda mq, n, _: mq.users.unlock(SUBJECT + n), lambda mq, n: mq.users.lock_out(SUBJECT + n), rules
    ),
    "Users.set_password": of_user(lambda mq, n, _: mq.users.set_password(n, "a long password")),
    "Users.drop_old_password": of_user(lambda mq, n, _: mq.users.drop_old_password(n), rotating_user),
    "Users.import_file_users": of_cluster(lambda mq: mq.users.import_file_users(), is_possible=False),
    "Tokens.create": of_user(lambda mq, n, _: mq.tokens.create(n), observe=lambda mq, n: mq.tokens.list(n)),
    "Tokens.revoke": of_user(lambda mq, _, one: mq.tokens.revoke(one.id), a_token, lambda mq, n: mq.tokens.list(n)),
    "Tokens.confirm": of_cluster(lambda mq: mq.tokens.confirm(), is_possible=False),
    "Corgi.raise_level": of_cluster(lambda mq: mq.raise_level(), is_possible=False),
    "Nodes.configure": of_cluster(lambda mq: mq.nodes.configure(retention_ms=10**9)),
    "Nodes.pause": of_cluster(lambda mq: mq.nodes.pause()),
    "Nodes.resume": of_cluster(lambda mq: mq.nodes.resume(), lambda mq: mq.nodes.pause()),
    "Nodes.invite": of_cluster(lambda mq: mq.nodes.invite()),
    "Nodes.replace": of_cluster(lambda mq: mq.nodes.replace(3)),
    "Nodes.set_replicas": of_cluster(lambda mq: mq.nodes.set_replicas(5)),
    "Nodes.set_groups": of_cluster(lambda mq: mq.nodes.set_groups(3)),
    "Nodes.drain": of_cluster(lambda mq: mq.nodes.drain(3), is_possible=False),
    "Nodes.remove": of_cluster(lambda mq: mq.nodes.remove(3), is_possible=False),
}

# The public methods that end with a row's code, by that row.
FORMS = {
    "Corgi.publish": "Timers.start Topic.publish_nowait Topic.publish_many",
    "Corgi.submit": "JobTopic.submit JobTopic.request JobTopic.submit_batch",
    "Corgi.request": " ".join(
        f"{kind}Function.{call}" for kind in ("", "Async", "Plain") for call in ("submit", "request", "submit_batch")
    ),
    "Received.ack": "Received.retry Received.postpone Received.release",
    "SubmittedJob.cancel": "JobBatch.cancel FunctionJob.cancel",
    "SubmittedJob.send": "JobBatch.send FunctionJob.send",
    "Nodes.invite": "Nodes.join",
}

# The public methods that store nothing, or whose writes the client repeats without reporting an error.
NOT_WRITES = """
App.client App.run Function.submit_in AsyncFunction.submit_in PlainFunction.submit_in
Function.jobs AsyncFunction.jobs PlainFunction.jobs
Context.call Context.call_all Context.race Context.sleep Context.step Context.wait_for
Context.continue_as_new Context.patched Context.sleep_until Saga.call Saga.step
Corgi.answer Corgi.batch Corgi.close Corgi.dead_letters Corgi.events Corgi.flush Corgi.get Corgi.health Corgi.history
Corgi.job Corgi.lateness Corgi.mirrors Corgi.open_group_subscription Corgi.open_queue Corgi.open_receiver
Corgi.open_subscription Corgi.queue Corgi.ready Corgi.receiver Corgi.replay Corgi.replay_batches Corgi.run
Corgi.run_batches Corgi.run_in Corgi.search Corgi.status Corgi.subscribe Corgi.topic Corgi.topic_known Corgi.trace
Context.add_name Context.transaction Corgi.named Corgi.trace_page Corgi.transactions Corgi.whoami
FunctionJob.result FunctionJob.send_in FunctionJob.status
DeadLetters.backlog DeadLetters.page GroupSubscription.close GroupSubscription.ready GroupSubscription.seek
JobBatch.result JobBatch.results JobBatch.status JobTopic.run Outcomes.settle QueueReader.close QueueReader.ready
Received.header Received.start Receiver.close Receiver.ready Receiver.receive
Receiver.set_topics SubmittedJob.result SubmittedJob.status Subscription.next_batch Subscription.ready
Topic.decoded Topic.get Topic.queue Topic.receiver Topic.replay Topic.result Topic.returning Topic.run
Topic.run_batches Topic.subscribe
Groups.describe Groups.filters Groups.get_filter Groups.idle Groups.list Groups.oldest
Jobs.finished Jobs.list Leases.receive
Nodes.groups Nodes.list Nodes.plan Nodes.safe_to_stop Nodes.settings Nodes.stop_checks Nodes.tls
Queues.controls Queues.describe Queues.list Queues.page Queues.peek Queues.stats Queues.top Queues.workers
Schedules.get Schedules.list Timers.list Timers.page Tokens.list
Topics.describe Topics.fetch Topics.list Topics.nodes Topics.offset_totals Topics.offsets Topics.read Topics.sizes
Users.audit Users.audit_page Users.denials Users.describe Users.list
"""
