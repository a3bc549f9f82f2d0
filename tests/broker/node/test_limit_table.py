"""Each limit that fills up warns from 80 % on, refuses with the table's code, and has a working remedy."""

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.broker.consumers.many_groups import ManyGroups

import corgi
from corgi.base.auth.directory import Followed
from corgi.base.ids import FIRST_USER_TOPIC
from corgi.broker.consumers.protocol import encode_subscription
from corgi.broker.consumers.record_sizes import HEAD_BYTES
from corgi.broker.node.limit_table import LIMITS, limit_uses
from corgi.broker.queues.shares.sessions import ShareRequest
from corgi.cli.main import build
from corgi.client.admin.health import survey
from corgi.client.admin.limit_findings import limit_warnings
from corgi.core import state
from corgi.wire.node_messages import JoinCluster
from fake_connection import Connection

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(groups=1)]

BY_NAME = {limit.name: limit for limit in LIMITS}
ATTEMPTS = 40
TEN = 10
RUNNING = set()  # the consumers of the current test


@dataclass
class Case:
    """``add(mq, number)`` uses more of a limit, which ``constants`` shrink. ``remedy(mq)`` frees it again."""

    constants: dict[str, int]
    add: Callable
    remedy: Callable | None = None


async def ignore(_):
    pass


async def fail(_):
    raise ValueError("a failing handler")


async def keep_running(coroutine):
    """Start a consumer, and raise the error with which it ends, if it does so soon."""
    task = asyncio.ensure_future(coroutine)
    RUNNING.add(task)
    done, _ = await asyncio.wait([task], timeout=8)
    if done:
        task.result()


async def stop_consumers(_):
    for task in RUNNING:
        task.cancel()
    await asyncio.gather(*RUNNING, return_exceptions=True)
    RUNNING.clear()


async def visit_group(mq, number):
    await keep_running(mq.run(ignore, "events", group=f"pod-{number}"))
    await stop_consumers(mq)


async def delete_idle_groups(mq):
    await asyncio.sleep(120)
    for name in await mq.groups.idle("1m"):
        await mq.groups.delete(name, if_idle_for="1m")


async def delete_groups(mq):
    for group in await mq.groups.list():
        await mq.groups.delete(group.name)


async def add_member(mq, _):
    await keep_running(mq.run(ignore, "events", group="readers"))


async def widen_subscription(mq, number):
    await stop_consumers(mq)
    await mq.topics.create(f"wide-{number}", partitions=1)
    await keep_running(mq.run(ignore, [f"wide-{one}" for one in range(number + 1)], group="readers"))


async def add_worker_process(mq, _):
    [node] = await mq.topics.nodes()
    other = await corgi.connect(f"{node.host}:{node.port}")
    await keep_running(other.run(ignore, "jobs", group="workers"))


def limit_key(mq, key, rate):
    return mq.queues.configure("jobs", group="workers", key=key, key_rate=rate)


async def pause_key(mq, number):
    if not number:
        await mq.groups.create("workers", "jobs")
    await mq.queues.pause("jobs", group="workers", key=str(number))


async def add_retry(mq, number):
    if not number:
        await keep_running(mq.run(fail, "jobs", group="workers", backoff="1h", backoff_max="1h"))
    await mq.publish("jobs", b"job", key=str(number))
    await asyncio.sleep(1)


async def resolve_one_between_two(mq, number):
    if not number:
        await keep_running(mq.run(fail, "jobs", group="workers", attempts=1))
    await mq.publish_many("jobs", [("key", b"keep"), ("key", b"drop")])
    await asyncio.sleep(1)
    await mq.dead_letters("jobs", group="workers").drop(lambda letter: letter.value == b"drop")


async def cancel_timers(mq):
    for timer in (await mq.timers.list("events")).next:
        await mq.timers.cancel(timer.id)


async def delete_schedules(mq):
    for schedule in await mq.schedules.list():
        await mq.schedules.delete(schedule.name)


async def put_schedule(mq, number):
    await mq.schedules.put(f"report-{number}", "events", bytes(100), cron="0 0 1 1 *")


async def use_name(mq, number):
    async with mq.atomic(f"checkpoint-{number}") as tx:
        tx.publish("events", b"x")


async def expire_names(mq):
    await mq.nodes.configure(transactional_id_expiry_ms=60_000)
    await asyncio.sleep(62)


async def prepare(mq, _):
    await mq.prepare("events", bytes(100), producer="shop")


async def roll_back(mq):
    for prepared in await mq.transactions():
        await mq.settle(prepared, commit=False)
    await asyncio.sleep(125)


async def remove_users(mq):
    for user in await mq.users.list():
        if user.name != "admin":
            await mq.users.remove(user.name)


async def revoke_tokens(mq):
    for token in await mq.tokens.list("admin"):
        await mq.tokens.revoke(token.id)


async def remove_filters(mq):
    for number in range(TEN):
        await mq.groups.remove_filter(f"group-{number}", "jobs")


async def join_node(mq, number):
    address = f"node-{number + 2}", 1
    await mq.nodes.join(JoinCluster(await mq.nodes.invite(), bytes([number + 1]) * 16, address, address))


def create_token(mq, _):
    return mq.tokens.create("admin")


def ten(*constants):
    return dict.fromkeys(constants, TEN)


CASES = {
    "consumer-groups": Case(ten("broker.consumers.coordinator.GROUPS_MAX"), visit_group, delete_idle_groups),
    "committed-offsets": Case(ten("core.state.consumers.cursors.CURSORS_MAX"), visit_group, delete_idle_groups),
    "members": Case(ten("broker.consumers.coordinator.MEMBERS_MAX"), add_member, stop_consumers),
    "group-record": Case(
        {"core.state.consumers.consumer_groups.GROUP_BYTES_MAX": HEAD_BYTES + 1_500}, add_member, stop_consumers
    ),
    "subscriptions": Case({"broker.consumers.record_sizes.MEMBERS_BYTES_MAX": 1_500}, add_member, stop_consumers),
    "group-partitions": Case(ten("broker.consumers.coordinator.UNITS_MAX"), widen_subscription),
    "queue-groups": Case(
        ten("core.state.queues.settled_sets.SETS_MAX"),
        lambda mq, number: mq.groups.create(f"pod-{number}", "jobs"),
        delete_groups,
    ),
    "queue-clients": Case(ten("core.state.queues.settled.WORKERS_MAX"), add_worker_process, stop_consumers),
    "retries": Case(
        ten("core.state.queues.settled.TRIES_MAX"), add_retry, lambda mq: mq.queues.purge_all("jobs", group="workers")
    ),
    "paused-keys": Case(
        ten("base.jobs.queue_controls.PAUSED_KEYS_MAX"),
        pause_key,
        lambda mq: asyncio.gather(*[mq.queues.resume("jobs", group="workers", key=key) for key in "012"]),
    ),
    "key-limits": Case(
        ten("base.jobs.queue_controls.KEY_LIMITS_MAX"),
        lambda mq, number: limit_key(mq, str(number), "1/s"),
        lambda mq: asyncio.gather(*[limit_key(mq, key, None) for key in "012"]),
    ),
    "resolved-ranges": Case(
        {"base.topics.letter_topics.BOOKKEEPER_SLICES_MAX": 1, "core.state.consumers.cursors.RANGES_MAX": TEN},
        resolve_one_between_two,
        lambda mq: mq.dead_letters("jobs", group="workers").drop(),
    ),
    "timers": Case(
        ten("core.state.delays.timers.TIMERS_MAX"), lambda mq, _: mq.publish("events", b"", delay="9d"), cancel_timers
    ),
    "schedules": Case(ten("core.state.delays.schedules.SCHEDULES_MAX"), put_schedule, delete_schedules),
    "schedule-bytes": Case({"core.state.delays.schedules.SCHEDULE_BYTES_MAX": 2_000}, put_schedule, delete_schedules),
    "dedup-ids": Case(
        ten("core.state.delays.dedup.IDS_MAX"),
        lambda mq, number: mq.publish("events", b"", dedup_id=str(number), dedup_for="1m"),
        lambda _: asyncio.sleep(61),
    ),
    "transactional-ids": Case(ten("core.state.atomic.transaction_records.IDS_KEPT"), use_name, expire_names),
    "prepared-messages": Case(ten("core.state.atomic.transaction_records.RECORDS_MAX"), prepare, roll_back),
    "prepared-bytes": Case({"core.state.atomic.transaction_records.BYTES_MAX": 3_000}, prepare, roll_back),
    "users": Case(
        ten("base.auth.directory.USERS_MAX"), lambda mq, number: mq.users.add(f"user-{number}"), remove_users
    ),
    "access-rules": Case(
        {"base.auth.directory.RULES_MAX": 20},
        lambda mq, number: mq.users.add(f"user-{number}", groups=f"group-{number}"),
        remove_users,
    ),
    "tokens": Case(ten("base.auth.directory.TOKENS_MAX"), create_token, revoke_tokens),
    "user-tokens": Case(ten("base.auth.directory.USER_TOKENS_MAX"), create_token, revoke_tokens),
    "labels": Case(
        {"core.state.metadata.settings.LABELS_MAX": 20},
        lambda mq, number: mq.topics.alter("events", **{f"label.{number}": "x"}),
    ),
    "filters": Case(
        dict.fromkeys(("base.topics.filters.FILTERS_MAX", "core.state.metadata.settings.FILTERS_MAX"), 20),
        lambda mq, number: mq.groups.set_filter(f"group-{number}", "jobs", {"key": "a"}),
        remove_filters,
    ),
    "topic-ids": Case(
        {"core.state.metadata.topics.TOPIC_ID_END": FIRST_USER_TOPIC + 25},
        lambda mq, number: mq.topics.create(f"topic-{number}", partitions=1),
    ),
    "nodes": Case(dict.fromkeys(("base.limits.NODES_MAX", "core.state.metadata.nodes.NODES_MAX"), 5), join_node),
    "node-ids": Case(
        dict.fromkeys(("core.state.metadata.nodes.NODE_ID_MAX", "broker.membership.requests.NODE_ID_MAX"), 5), join_node
    ),
    "join-tokens": Case(
        ten("core.state.metadata.nodes.INVITES_MAX"),
        lambda mq, _: mq.nodes.invite(valid="1m"),
        lambda _: asyncio.sleep(61),
    ),
    "paxos-groups": Case(
        ten("base.limits.GROUPS_MAX", "broker.membership.requests.GROUPS_MAX"),
        lambda mq, number: mq.nodes.set_groups(number + 2),
    ),
}
WITHOUT_THE_SDK = {"share-groups", "share-members", "share-sessions", "copied-rules", "lost-objects"}
WITH_LOGINS = {"letter-topics"}  # in tests/broker/users/test_owners.py


def use_of(node, name):
    [use] = [use for use in limit_uses(node.services) if use.name == name]
    return use


async def findings_of(mq, name):
    report = survey(mq.cluster, await mq.topics.nodes(), await mq.status())
    found = [one for one in report["findings"] if f"(limit {name})" in one["text"]]
    assert all(one["severity"] == "warning" and BY_NAME[name].remedy in one["text"] for one in found)
    return [one["code"] for one in found]


@pytest.mark.parametrize("name", CASES)
async def test_limit_warns_before_it_refuses(virtual_cluster, monkeypatch, caplog, name):
    case = CASES[name]
    RUNNING.clear()
    mq = await corgi.connect(virtual_cluster.servers, publish_timeout=2, request_timeout=2)
    node = virtual_cluster.nodes.process_of(1).node
    await mq.topics.create("events", partitions=1)
    await mq.topics.create("jobs", partitions=1, queues=True)
    await mq.users.add("admin", admin=True)
    for constant, value in case.constants.items():
        monkeypatch.setattr(f"corgi.{constant}", value)
    refusal = None
    seen = []
    for number in range(ATTEMPTS):
        try:
            await case.add(mq, number)
        except corgi.CorgiError as error:
            refusal = error.code
            break
        if waiting := re.search(r"a consumer waits, because its node is at a limit.*\[(.+)\]", caplog.text):
            refusal = waiting[1]
            break
        ratio = use_of(node, name).ratio
        expected = [] if ratio < 0.8 else ["limit-nearly-reached" if ratio < 1 else "limit-reached"]
        assert await findings_of(mq, name) == expected
        seen += expected or ["none"]
        if ratio >= 1 and BY_NAME[name].error is None:
            break
    assert refusal == BY_NAME[name].error
    assert {"none", "limit-nearly-reached"} <= set(seen)
    if case.remedy is not None:
        await case.remedy(mq)
        await asyncio.sleep(1)
        assert await findings_of(mq, name) == []
    await stop_consumers(mq)


def test_every_limit_has_a_case():
    assert CASES.keys() | WITHOUT_THE_SDK | WITH_LOGINS == BY_NAME.keys()


def warnings_of(node):
    return [(code, re.search(r"\(limit (.+?)\)", text)[1]) for code, text in limit_warnings([node.status()])]


def test_share_groups_and_their_members_are_counted(monkeypatch):
    monkeypatch.setattr("corgi.broker.consumers.share_groups.GROUPS_MAX", 1)
    monkeypatch.setattr("corgi.broker.consumers.share_groups.MEMBERS_MAX", 1)
    world = ManyGroups()
    assert [world.share_join(name) for name in "ab"] == ["", BY_NAME["share-groups"].error]
    assert warnings_of(world.coordinator("a")) == [
        ("limit-reached", "share-groups"),
        ("limit-reached", "share-members"),
    ]


def test_share_sessions_are_counted(monkeypatch):
    monkeypatch.setattr("corgi.broker.queues.shares.service.SESSIONS_MAX", 5)
    node = ManyGroups().nodes[1]
    for member in "abcd":
        node.services.shares.exchange(Connection(), ShareRequest("group", member, 0, (), fetch=True), lambda *_: None)
    assert warnings_of(node) == [("limit-nearly-reached", "share-sessions")]
    node.services.shares.exchange(Connection(), ShareRequest("group", "e", 0, (), fetch=True), lambda *_: None)
    with pytest.raises(corgi.CorgiError, match=BY_NAME["share-sessions"].error):
        node.services.shares.exchange(Connection(), ShareRequest("group", "f", 0, (), fetch=True), lambda *_: None)


def test_classic_group_warns_before_its_record_is_full(monkeypatch):
    monkeypatch.setattr("corgi.core.state.consumers.consumer_groups.GROUP_BYTES_MAX", HEAD_BYTES + 8_000)
    world = ManyGroups()
    warned = []
    for number in range(ATTEMPTS):
        joining = world.start_classic_join("readers", encode_subscription([f"{number:0200}"]))
        world.run(0.01)
        if joining.done and joining.result().error:
            break
        warned = warnings_of(world.coordinator("readers"))
    assert number < ATTEMPTS - 1
    assert warned == [("limit-nearly-reached", "group-record")]


def test_copied_rules_and_lost_objects_are_counted(monkeypatch):
    monkeypatch.setattr("corgi.base.auth.directory.SHARED_RULES_MAX", 1)
    monkeypatch.setattr("corgi.core.state.partitions.store_ownership.LOST_MAX", 5)
    node = ManyGroups().nodes[1]
    machine = node.groups[0].machine
    machine.directory = replace(machine.directory, followed={"primary": Followed(1, (object(),))})
    machine.store = machine.store._replace(lost=frozenset(range(4)))
    assert warnings_of(node) == [("limit-reached", "copied-rules"), ("limit-nearly-reached", "lost-objects")]


def test_remedies_name_existing_commands():
    root = build()
    for limit in LIMITS:
        for command, action in re.findall(r"corgi (\w+)(?: (\w+))?", limit.remedy):
            assert not action or action in root[command], limit.name


# The other limits of the replicated state, by the reason why they do not fill up.
OF_ONE_ITEM = """
    chunking.ENTRIES_MAX compaction.CHANGES_MAX compaction.ENTRIES_MAX consumer_groups.GROUP_NAME_MAX
    cursors.METADATA_MAX cursors.NAME_MAX mirrored.VOID_MAX producer_names.NAME_CHARS_MAX settled.RANGES_MAX
    queue_transaction_snapshot.BOUNDS_MAX queue_transaction_snapshot.PIECES_MAX queue_transaction_snapshot.PRODUCERS_MAX
    settlement_records.EXAMINED_MAX timer_history.GENERATION_BYTES_MAX timers.ID_BYTES_MAX topic_size.GROUPS_MAX
    topic_size.RANGES_MAX transaction_records.BODY_BYTES_MAX transaction_records.NAME_BYTES_MAX
    transaction_rules.CHECKPOINTS_MAX transactions.PARTITIONS_MAX cluster_settings.EXPIRY_MS_MAX
    cluster_settings.TRANSACTION_TIMEOUT_MS_MAX job_endings.RANGES_MAX
"""
REPLACED_WHEN_FULL = """
    backups.CUTS_MAX catalog.JOURNAL_MAX early_progress.BITMAP_BYTES_MAX producer_names.NAMES_MAX
    session_table.CHANGES_MAX spooled.HOLES_MAX timeline.MARKS_MAX timers.ADDED_MAX topics.DELETED_NAMES_MAX
    transaction_rules.EPOCH_MAX ending_ranges.ENTRIES_MAX
"""
LIFTED_WITHIN_HOURS = "transactions.OPEN_MAX transaction_records.IDS_MAX"
PART_OF_A_ROW = "dedup.RESERVED_MAX store_ownership.LOST_MAX"


def test_no_limit_of_the_replicated_state_is_missing():
    declared = set()
    for path in Path(state.__file__).parent.rglob("*.py"):
        names = re.findall(r"^(?!LEVEL_)([A-Z]\w*_MAX) =", path.read_text(encoding="utf-8"), re.MULTILINE)
        declared |= {f"{path.stem}.{name}" for name in names}
    constants = [constant for case in CASES.values() for constant in case.constants]
    in_table = {".".join(constant.split(".")[-2:]) for constant in constants if constant.startswith("core.state.")}
    others = " ".join((OF_ONE_ITEM, REPLACED_WHEN_FULL, LIFTED_WITHIN_HOURS, PART_OF_A_ROW)).split()
    assert declared - in_table == set(others)
