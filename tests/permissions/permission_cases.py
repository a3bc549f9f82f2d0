"""The permissions that each SDK call, command, HTTP route and console page needs.

``needs`` lists permissions as "OPERATION RESOURCE". The resources are in ``RESOURCES``, and "admin" is the role.
Of "read|write", either suffices.
A ``$name`` in a command or request is replaced with what ``given`` returns.

All cases share one node, so none may leave anything that stores a message later. Timers, leases and checks are due long
after the tests, and no worker runs on "calls", because it would also serve the batches of earlier cases.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import msgspec

import corgi
from corgi._internal import finish_with_result
from corgi.base.auth.access import CLUSTER_NAME, Kind
from corgi.gateway.sqs.moves import TASK, Task
from corgi.integration import PollTerms, poll_leases
from waiting import eventually

Values = dict[str, Any]
Given = Callable[[corgi.Corgi], Awaitable[Values]]
Call = Callable[[Any, Values], Awaitable[object]]

RESOURCES = {
    "log": (Kind.TOPIC, "log"),  # a plain topic, which the consumer group "c" reads
    "jobs": (Kind.TOPIC, "jobs"),  # a topic with queues, which the consumer group "g" reads
    "calls": (Kind.TOPIC, "calls"),  # a topic with results, which the consumer group "g" gives
    "spare": (Kind.TOPIC, "spare"),  # a topic to create, change and delete
    "work": (Kind.TOPIC, "work"),  # an SQS queue
    "sqs": (Kind.GROUP, "sqs"),
    "dead": (Kind.TOPIC, "jobs.dead.g"),
    "resolved": (Kind.GROUP, "g.replay"),
    "c": (Kind.GROUP, "c"),
    "g": (Kind.GROUP, "g"),
    "old": (Kind.GROUP, "old"),  # a consumer group to reset and delete
    "x": (Kind.TRANSACTIONAL_ID, "x"),
    "cluster": (Kind.CLUSTER, CLUSTER_NAME),
}


class Case(NamedTuple):
    """One way to call an operation. ``ends`` is the error of a permitted call that a single node cannot carry out."""

    surface: str
    name: str
    call: Call | None
    needs: tuple[str, ...]
    given: Given | None
    ends: str


CASES: list[Case] = []


def cases(needs: str, sdk: dict[str, Call], *lines: str, given: Given | None = None, ends: str = "") -> None:
    """Add SDK calls by name, and lines that are a command, an HTTP request, an SQS action or a console page."""
    common = tuple(filter(None, needs.split(", "))), given, ends
    CASES.extend(Case("sdk", name, call, *common) for name, call in sdk.items())
    for line in lines:
        surface = "command" if line.startswith("corgi ") else "route" if " /v1/" in line else "page"
        CASES.append(Case("sqs" if line.startswith("SQS ") else surface, line, None, *common))


# -- what must exist beforehand ---------------------------------------------------------------------------------------


async def no_topic(mq: corgi.Corgi) -> Values:
    with contextlib.suppress(corgi.CorgiError):
        await mq.topics.delete("spare")
    return {}


async def a_topic(mq: corgi.Corgi) -> Values:
    await no_topic(mq)  # an earlier case may have made it a queue
    await mq.topics.create("spare", partitions=1)
    return {}


async def a_message(mq: corgi.Corgi) -> Values:
    await mq.publish("log", b"{}")
    return {}


async def a_job(mq: corgi.Corgi) -> Values:
    key = secrets.token_hex(4)
    return {"key": key, "offset": (await mq.publish("jobs", b"{}", key=key)).offset}


async def a_lease(mq: corgi.Corgi) -> Values:
    job = await a_job(mq)
    [leased] = await mq.leases.receive("jobs", group="g", key=job["key"], lease="1h", wait="30s")
    return job | {"receipt": leased.receipt}


async def a_letter(mq: corgi.Corgi) -> Values:
    job = await a_lease(mq)
    assert await mq.leases.settle("jobs", [corgi.Verdict(job["receipt"], "reject", reason="no")]) == [None]
    return job


async def an_sqs_queue(mq: corgi.Corgi, name: str = "work", **settings: Any) -> Values:
    await mq.topics.create(name, queues=True, cleanup="settled", cleanup_groups="sqs", exist_ok=True, **settings)
    return {}


async def a_spare_queue(mq: corgi.Corgi) -> Values:
    """Create "spare" as an SQS queue whose dead-letter queue is "work"."""
    await no_topic(mq)
    await an_sqs_queue(mq, keyless=True)
    return await an_sqs_queue(mq, "spare", redrive_topic="work", redrive_attempts=1)


async def a_tag(mq: corgi.Corgi) -> Values:
    await an_sqs_queue(mq, keyless=True)
    await mq.topics.alter("work", **{"label.tag.a": "b"})
    return {}


async def only_an_sqs_queue(mq: corgi.Corgi) -> Values:
    return await no_topic(mq) | await an_sqs_queue(mq, keyless=True)


async def an_sqs_message(mq: corgi.Corgi) -> Values:
    await an_sqs_queue(mq, keyless=True)
    await mq.publish("work", b"x")
    [leased] = await poll_leases(mq.leases, "work", PollTerms("sqs", 1, 3_600, 30, unordered=True))
    return {"receipt": leased.receipt}


async def an_empty_sqs_queue(mq: corgi.Corgi) -> Values:
    await a_spare_queue(mq)
    await mq.queues.purge_all("work", group="sqs")
    return {}


async def a_move_task(mq: corgi.Corgi) -> Values:
    await a_spare_queue(mq)
    task = Task("id", 0, "", 0, 1, 0, updated_ms=2**60)
    await mq.topics.alter("spare", **{f"{TASK}0": msgspec.json.encode(task).decode()})
    return {}


async def a_group(mq: corgi.Corgi) -> Values:
    await acknowledge(mq.subscribe("log", group="old", start="earliest"), await a_message(mq))
    return {}


async def an_idle_group(mq: corgi.Corgi) -> Values:
    await a_group(mq)

    async def is_idle() -> bool:
        return "old" in await mq.groups.idle("1ms")

    await eventually(is_idle)
    return {}


async def a_job_id(mq: corgi.Corgi) -> Values:
    return {"job": f"jobs/0@{(await a_job(mq))['offset']}"}


async def a_delayed_job(mq: corgi.Corgi) -> Values:
    return {"job": (await mq.publish("jobs", b"{}", key="later", delay="1h")).id}


async def a_submitted_job(mq: corgi.Corgi) -> Values:
    return {"job": (await mq.submit("calls", b"x")).id}


async def a_job_with_result(mq: corgi.Corgi) -> Values:
    job = await a_leased_submitted_job(mq)
    await finish_with_result(mq.leases, "calls", job["receipt"], b"x")
    return job


async def a_leased_submitted_job(mq: corgi.Corgi) -> Values:
    key = secrets.token_hex(4)
    job = await mq.submit("calls", b"x", key=key)
    [leased] = await mq.leases.receive("calls", group="g", key=key, lease="1h", wait="30s")
    return {"job": job.id, "receipt": leased.receipt}


async def a_batch(mq: corgi.Corgi) -> Values:
    return {"batch": (await mq.submit_batch("calls", [b"x"])).id}


async def a_timer(mq: corgi.Corgi) -> Values:
    return {"timer": (await mq.publish("log", b"", delay="1h")).id}


async def a_schedule(mq: corgi.Corgi) -> Values:
    await mq.schedules.put("tick", "log", b"", cron=NEVER_SOON)
    return {}


async def a_prepared(mq: corgi.Corgi) -> Values:
    name = secrets.token_hex(4)
    await mq.prepare("log", b"{}", producer="x", id=name, check_after="1h")
    return {"id": name, "prepared": next(one for one in await mq.transactions() if one.id == name)}


async def a_name(_: corgi.Corgi) -> Values:
    return {"user": secrets.token_hex(4)}


async def a_user(mq: corgi.Corgi) -> Values:
    return {"user": (await mq.users.add(secrets.token_hex(4), monitor=True)).name}


async def a_token(mq: corgi.Corgi) -> Values:
    return {"token": (await mq.tokens.create()).id}


# -- calls of several steps -------------------------------------------------------------------------------------------


async def first(items: Any) -> object:
    async with contextlib.aclosing(items):
        return await anext(items, None)


async def acknowledge(consumer: Any, _: object = None) -> None:
    async with consumer as messages:
        (await anext(aiter(messages))).ack()


async def read_one(subscription: Any) -> None:
    async with subscription as messages:
        await anext(aiter(messages))


async def receive(receiver: Any) -> None:
    async with receiver:
        await (await anext(aiter(receiver))).ack()


async def run(start: Callable[..., Awaitable[object]], *topic: str, group: str) -> None:
    stop = asyncio.Event()

    async def handle(_: object) -> None:
        stop.set()

    await start(handle, *topic, group=group, stop=stop)


async def submit_and_find(mq, name):
    await mq.submit("calls", b"x", name=name)
    assert (await mq.named("calls", name).status()).state != "unknown"


async def unanswered(mq: corgi.Corgi) -> None:
    try:
        await mq.request("calls", b"x", timeout="1m")
    except corgi.CorgiError as error:
        if error.code != "no-worker":
            raise


async def run_in(mq: corgi.Corgi, _: Values) -> None:
    stop = asyncio.Event()

    class Store:
        concurrency = 1

        async def claim(self, *_: object) -> int:
            return -1

        async def act(self, *_: object) -> None:
            stop.set()

    await mq.run_in(Store(), "log", group="c", start="earliest", stop=stop)


async def transact(mq: corgi.Corgi, *name: str) -> None:
    async with mq.atomic(*name) as tx:
        tx.publish("log", b"{}")


async def raise_first(outcomes: Awaitable[Any]) -> None:
    (await outcomes).raise_first()


async def settle(mq: corgi.Corgi, v: Values) -> None:
    for error in filter(None, await mq.leases.settle("jobs", [corgi.Verdict(v["receipt"], "reject")])):
        raise error


async def totals(mq: corgi.Corgi, _: Values) -> object:
    return await mq.topics.offset_totals([await mq.topics.describe("log")])


async def oldest(mq: corgi.Corgi, _: Values) -> object:
    return await mq.groups.oldest(await mq.groups.describe("c"))


def letters(mq: corgi.Corgi) -> corgi.DeadLetters:
    return mq.dead_letters("jobs", group="g")


NEVER_SOON = "0 0 29 2 *"
G = {"group": "g"}
LOG, JOBS = "/v1/topics/log", "/v1/topics/jobs"
DEAD = "topic=jobs&group=g"

# -- every user: the result has only what the user may see ------------------------------------------------------------

cases(
    "",
    {
        "whoami": lambda mq, _: mq.whoami(),
        "ready": lambda mq, _: mq.ready(),
        "mirrors": lambda mq, _: mq.mirrors(),
        "transactions": lambda mq, _: mq.transactions(),
        "topics.list": lambda mq, _: mq.topics.list(),
        "topics.nodes": lambda mq, _: mq.topics.nodes(),
        "groups.list": lambda mq, _: mq.groups.list(),
        "groups.idle": lambda mq, _: mq.groups.idle("30d"),
        "tokens.create": lambda mq, _: mq.tokens.create(),
        "tokens.list": lambda mq, _: mq.tokens.list(),
    },
    *("corgi user whoami", "corgi tx list", "corgi topic list", "corgi group list", "corgi token list"),
    "corgi support-bundle --file $folder/bundle.zip",
    *("corgi mirror status", "corgi mirror unfreeze --topics none", "GET /mirrors"),
    *(
        "GET /v1/whoami",
        "GET /v1/topics",
        "GET /v1/topic-sizes",
        "GET /v1/groups",
        "GET /v1/tokens",
        "POST /v1/tokens {}",
    ),
    *("GET /", "GET /access", "GET /topics", "GET /groups", "GET /queues", "GET /dead-letters", "GET /scheduled"),
    *("GET /queues/app?name=shop", f"POST /dead-letters/cancel?{DEAD}"),
)

# -- topics -----------------------------------------------------------------------------------------------------------

cases(
    "create spare",
    {"topics.create": lambda mq, _: mq.topics.create("spare", partitions=1)},
    *("corgi topic create spare", 'POST /v1/topics {"name":"spare"}', "POST /topics name=spare"),
    given=no_topic,
)
cases(
    "create spare, write spare, read|alter_configs jobs",
    {"topics.create": lambda mq, _: mq.topics.create("spare", partitions=1, **{"label.notices_of": "jobs"})},
    given=no_topic,
)
cases(
    "alter_configs spare, describe spare",
    {"topics.alter": lambda mq, _: mq.topics.alter("spare", retention_ms=10**9)},
    "corgi topic alter spare --config retention_ms=1000000000",
    'PATCH /v1/topics/spare {"config":{"retention_ms":"1000000000"}}',
    "POST /topic/alter?name=spare&setting=retention_ms&value=12d",
    given=a_topic,
)
cases("alter spare", {"topics.alter": lambda mq, _: mq.topics.alter("spare", partitions=3)}, given=a_topic)
cases(
    "delete spare",
    {
        "topics.delete": lambda mq, _: mq.topics.delete("spare"),
        "topics.trim": lambda mq, _: mq.topics.trim("spare", {0: 0}),
    },
    *("corgi topic delete spare --yes", "corgi topic trim spare --before latest", "DELETE /v1/topics/spare"),
    "POST /topic/delete?name=spare typed=spare",
    given=a_topic,
)
cases(
    "describe log",
    {
        "topic_known": lambda mq, _: mq.topic_known("log"),
        "topics.describe": lambda mq, _: mq.topics.describe("log"),
        "topics.offsets": lambda mq, _: mq.topics.offsets("log"),
        "topics.offset_totals": totals,
        "topics.sizes": lambda mq, _: mq.topics.sizes("log"),
    },
    *("corgi topic describe log", f"GET {LOG}", f"GET {LOG}/size", "GET /topic/settings?name=log"),
)

# -- publishing -------------------------------------------------------------------------------------------------------

cases(
    "write log",
    {
        "publish": lambda mq, _: mq.publish("log", b"{}"),
        "publish_nowait": lambda mq, _: mq.publish_nowait("log", b"{}"),
        "publish_many": lambda mq, _: raise_first(mq.publish_many("log", [b"{}"])),
        "atomic": lambda mq, _: transact(mq),
        "timers.start": lambda mq, _: mq.publish("log", b"", delay="1h"),
        "schedules.put": lambda mq, _: mq.schedules.put("tick", "log", b"", cron=NEVER_SOON),
        "topic.publish": lambda mq, _: mq.topic("log").publish(b"{}", dedup_id=secrets.token_hex(4)),
        "topic.publish_nowait": lambda mq, _: mq.topic("log").publish_nowait(b"{}"),
        "topic.publish_many": lambda mq, _: raise_first(mq.topic("log").publish_many([b"{}"])),
    },
    *("corgi pub log $folder/line", f"corgi schedule put tick log x --cron '{NEVER_SOON}'"),
    *(f"POST {LOG}/messages {{}}", f'POST {LOG}/batch {{"messages":[{{"value":"x"}}]}}'),
    *(f'PUT {LOG}/schedules/tick {{"cron":"{NEVER_SOON}","value":"x"}}', "POST /topic/publish?name=log value=x"),
)
cases(
    "write log",
    {
        "timers.cancel": lambda mq, v: mq.timers.cancel(v["timer"]),
        "timers.fire": lambda mq, v: mq.timers.fire(v["timer"]),
    },
    *(
        "corgi timer cancel $timer",
        "DELETE /v1/timers/$timer_quoted",
        "POST /scheduled/cancel?topic=log&timer=$timer_quoted",
        "POST /scheduled/run-now?topic=log&timer=$timer_quoted",
    ),
    given=a_timer,
)
cases(
    "write log",
    {
        "publish": lambda mq, _: mq.publish("log", b"", delay="1h", timer_id="replaced", replace=True),
        "timers.fire_all": lambda mq, _: mq.timers.fire_all("log"),
    },
)
cases(
    "write log",
    {"topics.free_dedup_id": lambda mq, _: mq.topics.free_dedup_id("log", "id")},
    *("corgi topic free-dedup-id log id", f"POST {LOG}/dedup-ids/free?dedup_id=id"),
)
cases(
    "write log",
    {"schedules.delete": lambda mq, _: mq.schedules.delete("tick", "log")},
    *("corgi schedule delete tick log", f"DELETE {LOG}/schedules/tick", "POST /scheduled/delete?topic=log&name=tick"),
    given=a_schedule,
)
cases(
    "write log, write x",
    {
        "atomic": lambda mq, _: transact(mq, "x"),
        "prepare": lambda mq, _: mq.prepare("log", b"{}", producer="x", check_after="1h"),
    },
)
cases(
    "write log, write x",
    {"settle": lambda mq, v: mq.settle(v["prepared"], commit=False)},
    "corgi tx settle $id --commit",
    given=a_prepared,
)

cases(
    "read log, write log", {}, "POST /scheduled/change?topic=log&name=tick&cron=0+0+29+2+*&zone=UTC", given=a_schedule
)
cases("read|write log", {"schedules.get": lambda mq, _: mq.schedules.get("tick", "log")}, given=a_schedule)
cases(
    "read log, write log",
    {"schedules.fire": lambda mq, _: mq.schedules.fire("tick", "log")},
    *("corgi schedule fire tick log", "POST /scheduled/run-now?topic=log&name=tick"),
    given=a_schedule,
)

# -- reading ----------------------------------------------------------------------------------------------------------

cases(
    "read log",
    {
        "replay": lambda mq, _: first(mq.replay("log")),
        "replay_batches": lambda mq, _: first(mq.replay_batches("log")),
        "subscribe": lambda mq, _: read_one(mq.subscribe("log", start="earliest")),
        "search": lambda mq, _: mq.search("log"),
        "trace": lambda mq, _: mq.trace("log", limit=1),
        "trace_page": lambda mq, _: mq.trace_page("log", limit=1),
        "events": lambda mq, _: first(mq.events("log", follow=False)),
        "topics.fetch": lambda mq, _: mq.topics.fetch("log", 0, 0),
        "topics.read": lambda mq, _: mq.topics.read("log", [(0, 0)]),
        "timers.list": lambda mq, _: mq.timers.list("log"),
        "timers.page": lambda mq, _: mq.timers.page("log"),
        "schedules.list": lambda mq, _: mq.schedules.list("log"),
        "topic.replay": lambda mq, _: first(mq.topic("log").replay()),
        "topic.subscribe": lambda mq, _: read_one(mq.topic("log").subscribe(start="earliest")),
    },
    *("corgi sub log --start earliest --count 1", "corgi trace log --limit 1", "corgi events log --until-end"),
    *("corgi timer list log", "corgi schedule list log"),
    *(f"GET {LOG}/messages", f"GET {LOG}/stream", f"GET {LOG}/traces?limit=1"),
    *("GET /v1/timers?topic=log", "GET /v1/schedules?topic=log"),
    *("GET /topic?name=log", "GET /topic/csv?name=log"),
    *("GET /message?topic=log&partition=0&offset=0", "GET /message/value?topic=log&partition=0&offset=0"),
)
cases(
    "read jobs",
    {
        "get": lambda mq, _: mq.get("jobs", "k"),
        "history": lambda mq, _: mq.history("jobs", "k"),
        "queues.top": lambda mq, _: mq.queues.top("jobs"),
        "topic.get": lambda mq, _: mq.topic("jobs").get("k"),
    },
    *("corgi get jobs k", "corgi queue top jobs --once", f"GET {JOBS}/queues/top"),
)

# -- consumer groups --------------------------------------------------------------------------------------------------

cases(
    "read log, read c",
    {
        "subscribe": lambda mq, _: acknowledge(mq.subscribe("log", group="c")),
        "run": lambda mq, _: run(mq.run, "log", group="c"),
        "run_batches": lambda mq, _: run(mq.run_batches, "log", group="c"),
        "topic.run_batches": lambda mq, _: run(mq.topic("log").run_batches, group="c"),
        "run_in": run_in,
        "topic.run": lambda mq, _: run(mq.topic("log").run, group="c"),
    },
    "corgi sub log --group c --count 1",
    given=a_message,
)
cases(
    "describe c",
    {
        "groups.describe": lambda mq, _: mq.groups.describe("c"),
        "lateness": lambda mq, _: mq.lateness("c"),
        "groups.oldest": oldest,
    },
    *("corgi group describe c", "GET /v1/groups/c", "GET /v1/groups/c/lag", "GET /group?name=c"),
)
cases(
    "read log, read old",
    {"groups.reset": lambda mq, _: mq.groups.reset("old", "log", "earliest")},
    *("corgi group reset old log --to earliest", 'POST /v1/groups/old/reset {"topic":"log","to":"earliest"}'),
    "POST /group/reset?name=old&topic=log offsets=0.0",
    given=a_group,
)
cases(
    "read spare, read old",
    {
        "groups.set_filter": lambda mq, _: mq.groups.set_filter("old", "spare", {"type": "a"}),
        "groups.remove_filter": lambda mq, _: mq.groups.remove_filter("old", "spare"),
    },
    *("""corgi group filter set old spare '{"type":"a"}'""", "corgi group filter remove old spare"),
    *('PUT /v1/groups/old/filters/spare {"filter":{"type":"a"}}', "DELETE /v1/groups/old/filters/spare"),
    "POST /group/filter?name=old&topic=spare",
    given=a_topic,
)
cases(
    "alter_configs spare, read spare, read old",  # a filter is also a setting
    {"topics.alter": lambda mq, _: mq.topics.alter("spare", **{"label.corgi_filter.old": '{"type":"a"}'})},
    given=a_topic,
)
cases(
    "describe log",
    {"groups.get_filter": lambda mq, _: mq.groups.get_filter("old", "log")},
    "GET /v1/groups/old/filters/log",
)
cases("", {"groups.filters": lambda mq, _: mq.groups.filters("old")}, "corgi group filter show old")
cases(
    "delete old",
    {"groups.delete": lambda mq, _: mq.groups.delete("old")},
    *("corgi group delete old --yes", "DELETE /v1/groups/old", "POST /group/delete?name=old typed=old"),
    given=a_group,
)
cases(
    "delete old",
    {"groups.delete": lambda mq, _: mq.groups.delete("old", if_idle_for="1ms")},
    given=an_idle_group,
)

# -- queues -----------------------------------------------------------------------------------------------------------

cases(
    "read jobs, read g",
    {
        "queue": lambda mq, v: acknowledge(mq.queue("jobs", v["key"], **G)),
        "receiver": lambda mq, _: receive(mq.receiver("jobs", **G)),
        "run": lambda mq, _: run(mq.run, "jobs", **G),
        "leases.receive": lambda mq, v: mq.leases.receive("jobs", key=v["key"], lease="1h", **G),
        "queues.purge": lambda mq, v: mq.queues.purge("jobs", v["key"], **G),
        "queues.purge_all": lambda mq, _: mq.queues.purge_all("jobs", delayed=False, **G),
        "topic.queue": lambda mq, v: acknowledge(mq.topic("jobs").queue(v["key"], **G)),
        "topic.receiver": lambda mq, _: receive(mq.topic("jobs").receiver(**G)),
    },
    *("corgi queue purge jobs $key --group g", f"GET {JOBS}/queue/stream?group=g&key=$key"),
    *[f"POST {JOBS}/{path}?group=g&key=$key" for path in ("receive", "queue/purge")],
    *(f"SOCKET {JOBS}/socket?group=g&key=$key", f"POST /queues/control?{DEAD}&action=purge"),
    given=a_job,
)
cases(
    "read jobs, describe g",
    {
        "queues.describe": lambda mq, v: mq.queues.describe("jobs", v["key"], **G),
        "queues.peek": lambda mq, v: mq.queues.peek("jobs", v["key"], **G),
        "queues.list": lambda mq, _: mq.queues.list("jobs", **G),
        "queues.page": lambda mq, _: mq.queues.page("jobs", **G),
        "queues.workers": lambda mq, _: mq.queues.workers("jobs", **G),
        "jobs.list": lambda mq, _: mq.jobs.list("jobs", state="ready", **G),
        "jobs.finished": lambda mq, _: mq.jobs.finished("jobs", **G),
    },
    *[f"corgi queue {verb} jobs $key --group g" for verb in ("show", "peek")],
    *[f"GET {JOBS}/{path}?group=g&key=$key" for path in ("queue", "queue/messages")],
    *("corgi queue list jobs --group g", f"GET {JOBS}/queues?group=g", f"GET {JOBS}/queues/longest?group=g"),
    *("corgi job list jobs --group g", f"GET {JOBS}/jobs?group=g&state=ready"),
    *(f"GET /queue?{DEAD}&key=$key", f"GET /queues/jobs?{DEAD}"),
    *[f"GET /queues/{page}?{DEAD}" for page in ("finished", "workers", "limits")],
    given=a_job,
)
cases(
    "read jobs, read g, write jobs",  # delayed messages belong to all consumer groups
    {"queues.purge_all": lambda mq, _: mq.queues.purge_all("jobs", **G)},
    *("corgi queue purge jobs --all --group g", f"POST {JOBS}/queues/purge?group=g"),
    given=a_job,
)
cases(
    "read jobs, read g",
    {
        "groups.create": lambda mq, _: mq.groups.create("g", "jobs"),
        "queues.pause": lambda mq, _: mq.queues.pause("jobs", key="paused", **G),
        "queues.resume": lambda mq, _: mq.queues.resume("jobs", key="paused", **G),
        "queues.configure": lambda mq, _: mq.queues.configure("jobs", key_concurrency=1, **G),
    },
    *("corgi group create g jobs", f"PUT {JOBS}/queues/group?group=g"),
    "corgi queue configure jobs --group g --key-concurrency 1",
    *[f"corgi queue {verb} jobs paused --group g" for verb in ("pause", "resume")],
    *[f"POST {JOBS}/queues/{verb}?group=g&key=paused" for verb in ("pause", "resume")],
    f'PATCH {JOBS}/queues/controls?group=g {{"key_concurrency":1}}',
    f"POST /queues/limits/change?{DEAD}&limit=key_concurrency&value=1",
    "corgi queue configure jobs premium --group g --key-concurrency 1",
    f'PATCH {JOBS}/queues/controls?group=g&key=premium {{"key_concurrency":1}}',
    f"POST /queues/limits/key?{DEAD}&key=premium&limit=key_concurrency&value=1",
)
cases(
    "write calls",
    {
        "submit": lambda mq, _: mq.submit("calls", b"x"),
        "submit_batch": lambda mq, _: mq.submit_batch("calls", [b"x"], dedup_id=secrets.token_hex(4)),
        "topic.returning": lambda mq, _: mq.topic("calls").returning(str).submit(b"x"),
    },
    *("corgi job submit calls --value x", "POST /v1/topics/calls/jobs {}"),
    'POST /v1/topics/calls/job-batches {"jobs":[{"value":"x"}]}',
)
cases("write calls", {}, "POST /v1/topics/calls/requests?wait=60s {}", ends="no-worker")
cases(
    "write calls",
    {},
    *("corgi job send $job approval --value 1", 'POST /v1/job/values?id=$job {"name":"approval","value":1}'),
    "POST /job/send?job=$job&name=approval&value=1",
    given=a_submitted_job,
)
cases("write calls", {}, "corgi job cancel $job", "DELETE /v1/job?id=$job", given=a_submitted_job)
cases(
    "write|read calls",
    {},
    *("corgi job status $job", "corgi job result $job", "GET /v1/job?id=$job", "GET /v1/job/events?id=$job"),
    *("GET /job?id=$job", "GET /job/result?id=$job"),
    given=a_job_with_result,
)
cases("read calls, read g", {}, "POST /v1/topics/calls/results?receipt=$receipt {}", given=a_leased_submitted_job)
cases(
    "read calls, describe g",
    {"jobs.finished": lambda mq, _: mq.jobs.finished("calls", **G)},
    given=a_job_with_result,
)
cases(
    "read calls, describe g",
    {"jobs.list": lambda mq, _: mq.jobs.list("calls", key="nobody", **G)},
    *("corgi job list calls --group g --key nobody", "GET /v1/topics/calls/jobs?group=g&key=nobody"),
    "GET /search?q=nobody&topic=calls&group=g",
    given=a_job_with_result,
)
cases("", {}, "GET /search?q=nobody")  # it skips the queues that the user may not read
cases("read jobs, read g", {}, "POST /job/retry?group=g&job=jobs/0@$offset", given=a_letter)
cases("write calls", {"request": lambda mq, _: unanswered(mq)})
cases("write calls", {"job": lambda mq, v: mq.job(v["job"]).cancel()}, given=a_submitted_job)
cases("write calls", {"named": lambda mq, _: submit_and_find(mq, secrets.token_hex(4))})
cases("write calls", {"batch": lambda mq, v: mq.batch(v["batch"]).cancel()}, given=a_batch)
for needs, given in (("read jobs, read g", a_job_id), ("write jobs", a_delayed_job)):
    cases(
        needs,
        {
            "jobs.cancel": lambda mq, v: mq.jobs.cancel(v["job"], **G),
            "jobs.run_now": lambda mq, v: mq.jobs.run_now(v["job"], **G),
        },
        *[f"corgi job {verb} $job --group g" for verb in ("cancel", "run-now")],
        *[f"POST /v1/jobs/{verb}?group=g&job=$job" for verb in ("cancel", "run-now")],
        *[f"POST /queues/jobs/{verb}?{DEAD}&state=ready&job=$job" for verb in ("cancel", "run-now")],
        given=given,
    )
cases(
    "read jobs, read g",
    {"jobs.run_all_now": lambda mq, _: mq.jobs.run_all_now("jobs", state="retrying", **G)},
    f"POST {JOBS}/jobs/run-now?group=g&state=retrying",
)
cases(
    "read jobs, read g, write jobs",
    {"jobs.run_all_now": lambda mq, _: mq.jobs.run_all_now("jobs", **G)},
    "corgi job run-now jobs --all --group g",
)
cases(
    "read jobs, read g, write jobs",
    {"jobs.cancel_all": lambda mq, _: mq.jobs.cancel_all("jobs", task_name="mail", **G)},
    "corgi job cancel jobs --all --task-name mail --group g",
)
cases(
    "describe jobs, describe g, describe dead, describe resolved",
    {"queues.stats": lambda mq, _: mq.queues.stats("jobs", **G)},
    *("corgi queue stats jobs --group g", f"GET {JOBS}/queues/stats?group=g"),
)
cases(
    "read jobs, describe g",
    {"queues.controls": lambda mq, _: mq.queues.controls("jobs", **G)},
    f"GET {JOBS}/queues/controls?group=g",
)
cases(
    "read jobs, read g",
    {"leases.settle": settle, "leases.extend": lambda mq, v: mq.leases.extend("jobs", v["receipt"], "2h")},
    f'POST {JOBS}/settle {{"ack":["$receipt"]}}',
    given=a_lease,
)

# -- dead letters -----------------------------------------------------------------------------------------------------

cases(
    "read jobs, read g",
    {
        "dead_letters.unresolved": lambda mq, _: first(letters(mq).unresolved()),
        "dead_letters.page": lambda mq, _: letters(mq).page(),
        "dead_letters.backlog": lambda mq, _: letters(mq).backlog(),
        "dead_letters.retry": lambda mq, _: letters(mq).retry(),
        "dead_letters.drop": lambda mq, _: letters(mq).drop(),
        "queues.reopen": lambda mq, v: mq.queues.reopen("jobs", 0, [v["offset"]], **G),
    },
    *[f"corgi dlq {verb} jobs g" for verb in ("list", "errors", "retry", "drop")],
    *(f"GET {JOBS}/dead-letters?group=g", f'POST {JOBS}/dead-letters/resolve?group=g {{"action":"retry"}}'),
    *(f"GET /dead-letters/csv?{DEAD}", f"POST /dead-letters/resolve?{DEAD}&action=drop ends=0.999&total=1"),
    given=a_letter,
)
cases(
    "read jobs, read g", {}, f"GET /dead-letters/error?{DEAD}&error=none", "corgi dlq show jobs g 9-9", ends="not-found"
)
cases(
    "read jobs, read g, write jobs",
    {"dead_letters.replay": lambda mq, _: letters(mq).replay()},
    *("corgi dlq replay jobs g", f'POST {JOBS}/dead-letters/resolve?group=g {{"action":"replay"}}'),
    given=a_letter,
)

# -- the cluster ------------------------------------------------------------------------------------------------------

cases(
    "describe cluster",
    {
        "status": lambda mq, _: mq.status(),
        "health": lambda mq, _: mq.health(),
        "nodes.list": lambda mq, _: mq.nodes.list(),
        "nodes.groups": lambda mq, _: mq.nodes.groups(),
        "nodes.plan": lambda mq, _: mq.nodes.plan(),
        "nodes.tls": lambda mq, _: mq.nodes.tls(),
        "nodes.safe_to_stop": lambda mq, _: mq.nodes.safe_to_stop(1),
        "nodes.settings": lambda mq, _: mq.nodes.settings(),
        "nodes.stop_checks": lambda mq, _: mq.nodes.stop_checks(),
        "users.list": lambda mq, _: mq.users.list(),
        "users.describe": lambda mq, _: mq.users.describe("admin"),
    },
    *("corgi status", "corgi node list", "corgi node safe-to-stop 1", "corgi user list"),
    *[f"corgi cluster {verb}" for verb in ("tls", "plan", "replicas", "level", "settings")],
    "corgi cluster tls init --dir $folder/pki",
    *[f"GET /v1/{path}" for path in ("status", "nodes", "moves", "nodes/1/safe-to-stop", "users", "users/admin")],
    *("GET /cluster", "GET /node?id=1"),
)
cases(
    "alter_configs cluster",
    {"nodes.configure": lambda mq, _: mq.nodes.configure(retention_ms=None)},
)
cases("alter_configs cluster, describe cluster", {}, "corgi cluster settings retention_ms=")
cases(
    "alter cluster",
    {
        "raise_level": lambda mq, _: mq.raise_level(),
        "nodes.invite": lambda mq, _: mq.nodes.invite(),
        "nodes.replace": lambda mq, _: mq.nodes.replace(1),
        "nodes.pause": lambda mq, _: mq.nodes.pause(),
        "nodes.resume": lambda mq, _: mq.nodes.resume(),
        "nodes.set_replicas": lambda mq, _: mq.nodes.set_replicas(1),
        "nodes.set_groups": lambda mq, _: mq.nodes.set_groups(1),
        "nodes.drain": lambda mq, _: mq.nodes.drain(1, cancel=True),
        "users.denials": lambda mq, _: mq.users.denials(),
        "tokens.create": lambda mq, _: mq.tokens.create("admin"),
        "tokens.list": lambda mq, _: mq.tokens.list("admin"),
    },
    *("corgi node invite", "corgi node replace 1", "corgi node drain 1 --cancel", "corgi user denials"),
    *("corgi cluster pause", "corgi cluster resume", "corgi cluster replicas 1", "corgi token create admin"),
    "corgi cluster groups 1",
    *("DELETE /v1/nodes/1/drain", "GET /v1/denials"),
)
cases(
    "alter cluster",
    {
        "nodes.remove": lambda mq, _: mq.nodes.remove(1),
        "users.import_file_users": lambda mq, _: mq.users.import_file_users(),
    },
    *("corgi node remove 1", "corgi user import", "POST /v1/nodes/1/drain", "DELETE /v1/nodes/1"),
    ends="invalid-argument",
)
cases(
    "alter cluster",
    {"users.add": lambda mq, v: mq.users.add(v["user"])},
    *("corgi user add $user --no-password", 'POST /v1/users {"name":"$user"}'),
    given=a_name,
)
cases(
    "alter cluster",
    {
        "users.grant": lambda mq, v: mq.users.grant(v["user"], publish="log"),
        "users.revoke": lambda mq, v: mq.users.revoke(v["user"], monitor=True),
        "users.set_password": lambda mq, v: mq.users.set_password(v["user"], "pw"),
        "users.drop_old_password": lambda mq, v: mq.users.drop_old_password(v["user"]),
        "users.set_quota": lambda mq, v: mq.users.set_quota(v["user"], connections=1),
        "users.lock_out": lambda mq, v: mq.users.lock_out(f"oidc:corp:user:{v['user']}"),
        "users.unlock": lambda mq, v: mq.users.unlock(f"oidc:corp:user:{v['user']}"),
        "users.remove": lambda mq, v: mq.users.remove(v["user"]),
    },
    *("corgi user grant $user --publish log", "corgi user revoke $user --monitor", "corgi user remove $user"),
    *("corgi user password $user", "corgi user quota $user --connections 1"),
    "corgi user lock-out oidc:corp:user:$user",
    *("corgi user drop-old-password $user", "DELETE /v1/users/$user/old-password"),
    *[f'POST /v1/users/$user/{verb} {{"monitor":true}}' for verb in ("grant", "revoke")],
    'PUT /v1/users/$user/password {"password":"pw"}',
    *('PATCH /v1/users/$user/quotas {"connections":1}', "DELETE /v1/users/$user"),
    given=a_user,
)
cases(
    "alter cluster",
    {"tokens.revoke": lambda mq, v: mq.tokens.revoke(v["token"]), "tokens.confirm": lambda mq, _: mq.tokens.confirm()},
    "corgi token confirm",
    *("corgi token revoke $token", "DELETE /v1/tokens/$token", "POST /access/revoke?token=$token"),
    given=a_token,
)
cases(
    "admin",
    {"users.audit": lambda mq, _: mq.users.audit(1), "users.audit_page": lambda mq, _: mq.users.audit_page(limit=1)},
    *("corgi user audit", "corgi backup $folder/backup --no-verify", "corgi backup resume", "GET /v1/audit"),
    *("corgi store status", "corgi store verify", "corgi store accept-loss --yes", "corgi store take-over"),
    "corgi store cancel-move",
)
cases("admin", {}, "corgi store detach --force", "corgi store move $folder/objects", ends="store-unusable")
cases("admin", {}, "corgi store fail-over $folder/objects", ends="store-unusable")

# -- the SQS API ------------------------------------------------------------------------------------------------------


def sqs(needs: str, given: Given, *actions: str, **members: object) -> None:
    body = msgspec.json.encode({"QueueUrl": "work", **members}).decode()
    cases(needs, {}, *[f"SQS {action} {body}" for action in actions], given=given)


WORK_ARN, SPARE_ARN = (f"arn:aws:sqs:us-east-1:000000000000:{name}" for name in ("work", "spare"))
REDRIVE = {"RedrivePolicy": f'{{"deadLetterTargetArn":"{WORK_ARN}"}}'}
HANDLE = {"Id": "a", "ReceiptHandle": "$receipt", "VisibilityTimeout": 60}
BODY = {"Id": "a", "MessageBody": "x"}
DESCRIBING = (
    "GetQueueUrl",
    "GetQueueAttributes",
    "ListQueueTags",
    "ListDeadLetterSourceQueues",
    "ListMessageMoveTasks",
)
SETTLING = ("DeleteMessage", "DeleteMessageBatch", "ChangeMessageVisibility", "ChangeMessageVisibilityBatch")

sqs("", no_topic, "ListQueues")
sqs("create spare", no_topic, "CreateQueue", QueueName="spare")
sqs("create spare, write work", only_an_sqs_queue, "CreateQueue", QueueName="spare", Attributes=REDRIVE)
sqs("delete spare", a_spare_queue, "DeleteQueue", QueueUrl="spare")
sqs("describe work", only_an_sqs_queue, *DESCRIBING, QueueName="work", SourceArn=WORK_ARN, AttributeNames=["All"])
sqs(
    "describe work, describe sqs",
    only_an_sqs_queue,
    "GetQueueAttributes",
    AttributeNames=["ApproximateNumberOfMessages"],
)
sqs("describe work, alter_configs work", only_an_sqs_queue, "TagQueue", Tags={"a": "b"})
sqs("describe work, alter_configs work", a_tag, "UntagQueue", TagKeys=["a"])
sqs(
    "describe spare, alter_configs spare, write work", a_spare_queue, "SetQueueAttributes", QueueUrl="spare",
    Attributes=REDRIVE,
)  # fmt: skip
sqs("write work", only_an_sqs_queue, "SendMessage", "SendMessageBatch", Entries=[BODY], **BODY)
sqs("read work, read sqs", an_sqs_message, "ReceiveMessage", *SETTLING, Entries=[HANDLE], **HANDLE)
sqs("read work, read sqs, write work", an_sqs_message, "PurgeQueue")
sqs(
    "describe work, alter_configs work, describe sqs, describe spare", an_empty_sqs_queue, "StartMessageMoveTask",
    SourceArn=WORK_ARN, DestinationArn=SPARE_ARN,
)  # fmt: skip
sqs("describe spare, alter_configs spare", a_move_task, "CancelMessageMoveTask", TaskHandle="id:spare")

# The operations for which no permission decides, with the reason.
EXEMPT = {
    "close": "it sends no request",
    "flush": "it sends no request",
    "topic": "it returns an object, whose calls have cases",
    "dead_letters": "it returns an object, whose calls have cases",
    "topic.result": "it sends no request",
    "topic.decoded": "it sends no request",
    "open_subscription": "it implements subscribe",
    "open_group_subscription": "it implements subscribe",
    "open_queue": "it implements queue",
    "open_receiver": "it implements receiver",
    "answer": "it watches in the background, and logs a denial: see test_a_denied_watch_is_logged",
    "nodes.join": "the join token authorizes it",
    "corgi app check": "it needs a module: see test_missing_right_names_the_administrators_command",
    "corgi app apply": "it needs a module: see test_missing_right_names_the_administrators_command",
    "corgi user recover": "access to the data folder authorizes it",
    "corgi node safe-to-delete": "it needs a data folder, and sends the requests of corgi status and safe-to-stop",
    "corgi cluster tls client": "it works without the cluster",
    "corgi cluster tls renew": "it works without the cluster",
    "corgi mirror run": "it needs a second cluster: see test_mirror_permissions.py",
    "corgi mirror promote": "it needs a second cluster: see test_mirror_permissions.py",
    "corgi mirror compare": "it needs a second cluster: see test_handover.py",
    "corgi login": "it only asks who the token's user is: see test_login_command.py",
    "POST /v1/streams/{stream:str}/renew": "only the subject of the stream may: see test_provider_logins.py",
    "corgi logout": "it works without the cluster",
    "corgi gateway": "it has no rights of its own",
    "corgi worker": "it only connects, and the calls of the application's function have cases",
}
