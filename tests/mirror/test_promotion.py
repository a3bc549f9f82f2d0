"""After a promotion, every consumer gets what the source would have given it, or the promotion says why not."""

import asyncio
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import pytest
from mirror_fixture import FAST, Copying, MirrorFixture, committed, false_on_error, rows, two_clusters
from random_history import DAY_MS, compare_after_promotion, finish_retention, seeds

from corgi import CorgiError
from corgi.base.mirroring.mirrors import MirrorEntry
from corgi.mirror import cuts, groups, results, unread
from corgi.mirror.copier import Copier
from corgi.mirror.final_settings import OVERRIDDEN, final_settings
from corgi.mirror.kafka.connection import Login
from corgi.mirror.opening import open_source
from corgi.mirror.plan import Selection
from corgi.mirror.promotion import PARTIAL_TRANSACTIONS, Missing, Waits, promote_topics
from corgi.mirror.runner import Mirror
from corgi.mirror.source import Settings
from corgi.mirror.target import Target, Write
from corgi.server.ports import reserve_free
from corgi.testing.embedded import Broker, embedded
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


@pytest.fixture(params=["kafka", "native"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[MirrorFixture]:
    async with two_clusters(native=request.param == "native") as found:
        await found.source.topics.create("t", partitions=2)
        yield found


over_kafka = pytest.mark.parametrize("world", ["kafka"], indirect=True)
natively = pytest.mark.parametrize("world", ["native"], indirect=True)


async def copy_with(world: MirrorFixture, overrides: dict[str, str]) -> None:
    async with open_source(world.address, world.login, overrides) as source, asyncio.TaskGroup() as tasks:
        task = tasks.create_task(
            Mirror(source, Target(world.target._shell), Selection(), world.said.append, FAST).run()
        )
        await world.caught_up("t")
        task.cancel()


def hold_back(monkeypatch: pytest.MonkeyPatch, topic: str) -> set[str]:
    """Keep mirrors from reading the topics in the returned set."""
    held, read = {topic}, Copier._read

    async def others(self: Copier, lane: int, due: list[Any], writing: Any) -> Any:
        return await read(self, lane, [one for one in due if one.source.name not in held], writing)

    monkeypatch.setattr(Copier, "_read", others)
    return held


@pytest.mark.extended
@pytest.mark.parametrize("seed", seeds())
async def test_groups_get_what_the_source_gives_them(world: MirrorFixture, seed: int) -> None:
    source = world.source_broker
    await compare_after_promotion(seed, source.kafka_servers, world, world.target_broker, source)


async def test_late_settings_are_copied(world: MirrorFixture) -> None:
    await world.source.topics.alter("t", retention_ms=DAY_MS, retention_bytes=10**9)
    await world.copy("t")
    await world.source.topics.alter("t", retention_ms=7 * DAY_MS, retention_bytes=None)
    assert (await world.promote(freeze=False)).warnings == []
    config = (await world.target.topics.describe("t")).config
    assert (config["retention_ms"], config.get("retention_bytes", "-1")) == (str(7 * DAY_MS), "-1")
    assert OVERRIDDEN not in config


@over_kafka
async def test_overrides_survive_the_promotion(world: MirrorFixture) -> None:
    await copy_with(world, {"retention.ms": str(DAY_MS)})
    await world.source.topics.alter("t", retention_ms=7 * DAY_MS, retention_bytes=10**9)
    await world.promote()
    config = (await world.target.topics.describe("t")).config
    assert (config["retention_ms"], config["retention_bytes"]) == (str(DAY_MS), str(10**9))


def test_unknown_overrides_make_a_difference_a_warning() -> None:
    found = final_settings("t", {"mirror_source": "kafka:9092", "retention_ms": "5"}, Settings({"retention_ms": "7"}))
    assert found.changes == {}
    assert "retention_ms is 5 here and 7 there" in found.warning


@pytest.mark.parametrize(("keys", "refused"), [('["max.message.bytes"]', False), ('["retention.ms"]', True)])
def test_refused_setting_needs_its_override(keys: str, refused: bool) -> None:
    source = Settings({"cleanup": "delete"}, refusal="max.message.bytes=99999999: too large; choose another value")
    found = final_settings("t", {OVERRIDDEN: keys, "cleanup": "delete", "max_batch_bytes": "1000"}, source)
    assert (found.changes, bool(found.problem)) == ({}, refused)


@over_kafka
@pytest.mark.parametrize("override", [{"retention.ms": str(DAY_MS)}, {"retention.bytes": "400"}])
@pytest.mark.parametrize("sample_bytes", [1, unread.SAMPLE_BYTES])
async def test_unread_messages_beyond_retention_need_force(
    world: MirrorFixture, override: dict[str, str], sample_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unread, "SAMPLE_BYTES", sample_bytes)
    monkeypatch.setattr(unread, "FETCH_BYTES", 1)
    for _ in range(6):
        await world.source.publish("t", "old", partition=0, timestamp=int(time.time() * 1000) - 2 * DAY_MS)
    await world.fill("t", 3)
    await world.commit("slow", 1)
    await world.commit("fast", 6)
    await copy_with(world, override)
    with pytest.raises(CorgiError, match="group slow has not read messages of t that retention_") as raised:
        await world.promote()
    assert "fast" not in raised.value.message
    await world.commit("slow", 6)
    await world.promote()
    await finish_retention(world.target_broker)
    assert [row[1] for row in await rows(world.target, "t")][-3:] == [6, 7, 8]


async def test_offsets_wait_for_their_results(world: MirrorFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (results, cuts):
        monkeypatch.setattr(module, "SLOW_S", 0.1)
    await world.source.topics.create("results", partitions=1)
    await world.fill("t", 2)
    await world.commit("g", 1)
    held = hold_back(monkeypatch, "results")
    async with world.mirror(stall_s=3_600):
        await world.has_offsets("g", {0: 1})
        await world.fill("results", 1)
        await world.commit("g", 2)
        await world.heard("committed offsets wait for the messages of results/0")
        assert await committed(world.target, "g") == {0: 1}
        held.clear()
        await world.has_offsets("g", {0: 2})


@natively
async def test_promoted_topic_ends_the_wait_for_results(world: MirrorFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    await world.copy("t")
    await world.fill("t", 1)
    target, lags = Target(world.target._shell), results._lags

    async def then_promote(*arguments: Any, **options: Any) -> Any:
        found = await lags(*arguments, **options)
        await target.alter("t", 0, {"mirror": "promoted"})
        return found

    monkeypatch.setattr(results, "_lags", then_promote)
    async with open_source(world.address, world.login) as source:
        assert await results.await_results(source, target, bool) == []


@natively
async def test_stopped_and_skipped_topics_do_not_hold_offsets(world: MirrorFixture) -> None:
    await world.target.topics.create("skipped")
    for name in ("skipped", "stopped"):
        await world.source.topics.create(name, partitions=2)
    await world.copy("stopped")
    target = Target(world.target._shell)
    info = (await target.topics())["stopped"]
    assert await target.write([Write(info.groups[0], MirrorEntry(info.topic, 0, problem="no", stop=True))]) == [None]
    for name in ("skipped", "stopped", "t"):
        await world.fill(name, 1)
    await world.commit("g", 1)
    async with world.mirror(stall_s=0.05):
        await world.has_offsets("g", {0: 1})


async def test_forced_promotion_withholds_offsets_without_results(world: MirrorFixture) -> None:
    await world.fill("t", 2)
    await world.commit("g", 1)
    async with world.mirror():
        await world.has_offsets("g", {0: 1})
    await world.fill("t", 1, partition=1)
    await world.commit("g", 2)
    done = await world.promote(force=True)
    assert await committed(world.target, "g") == {0: 1}
    assert done.missing == [Missing("t", 1, 0, 1)]
    assert any("the results of the consumer group g" in text for text in done.problems)
    assert PARTIAL_TRANSACTIONS in done.warnings


async def test_forced_promotion_completes_a_transaction(world: MirrorFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    await world.source.topics.create("u", partitions=2, colocate_with="t")
    async with world.source.atomic() as transaction:
        for name in "tu":
            transaction.publish(name, "half", partition=0)
    held = hold_back(monkeypatch, "u")
    async with world.mirror():
        await world.caught_up("t")
        await eventually(partial(false_on_error, lambda: world.state("u")))
    held.clear()
    done = await world.promote(force=True, catch_up_s=PATIENCE_S, freeze=False)
    assert (done.missing, done.problems, done.warnings) == ([], [], [])
    await world.assert_same("u")


async def test_deleted_groups_and_topics_are_reported(world: MirrorFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(groups, "_deleted", AsyncMock(return_value={}))  # the final pass misses the deletion
    await world.source.topics.create("u")
    for group in ("deleted", "kept"):
        await world.commit(group, 0)
    async with world.mirror():
        await world.caught_up("u")
        for group in ("deleted", "kept"):
            await world.has_offsets(group, {0: 0})
    await world.source.groups.delete("deleted")
    await world.source.topics.delete("u")
    with pytest.raises(CorgiError, match="u: the source has no such topic; delete the copy") as raised:
        await world.promote()
    assert "--force" not in raised.value.hint
    (warning,) = (await world.promote("t", freeze=False)).warnings
    assert "group deleted keeps offsets that were deleted or have expired in the source, for t/0" in warning


async def test_unreachable_bootstrap_broker_does_not_suggest_force(world: MirrorFixture) -> None:
    reserved = reserve_free(1)
    address = f"{'corgi://' if '://' in world.address else ''}127.0.0.1:{reserved.ports[0]}"
    try:
        async with world.mirror():
            await world.caught_up("t")
            with pytest.raises(CorgiError, match="could not be verified") as raised:
                await promote_topics(
                    Target(world.target._shell),
                    Selection(),
                    lambda _: open_source(address, Login()),
                    Waits(lambda: asyncio.sleep(0), 0),
                )
    finally:
        reserved.release()
    assert "--from HOST:PORT" in raised.value.hint
    assert "--force" not in raised.value.hint


@pytest.mark.parametrize("native", [False, True])
async def test_missing_login_does_not_suggest_force(native: bool) -> None:
    password = "correct horse battery"
    async with (
        Broker(groups=1, kafka=True, admin_password=password) as source,
        embedded() as target,
    ):
        address = f"corgi://{source.servers}" if native else source.kafka_servers
        await Target(target._shell).create("t", 1, {"mirror": "following", "mirror_source": address}, -1)
        with pytest.raises(CorgiError, match="could not be verified") as raised:
            await Copying(address, target).promote()
    assert "--from-user" in raised.value.hint
    assert "--force" not in raised.value.hint
