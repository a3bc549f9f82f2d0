"""The status of a mirror: everything that it has selected is shown as protected, or with the reason why not."""

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from functools import partial

import msgspec
import pytest
from aiokafka import AIOKafkaProducer
from mirror_fixture import MirrorFixture, false_on_error, two_clusters

from corgi import CorgiError, MirroredTopic
from corgi.base.ids import Offset, TopicId
from corgi.base.mirroring.mirrors import Finding, MirrorOverview, MirrorReport
from corgi.cli.main import main
from corgi.client.admin.mirrors import summarize
from corgi.mirror.copier import Totals
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.metrics import MirrorMetrics
from corgi.mirror.promotion import Missing
from corgi.mirror.source import Groups, Settings
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo
from waiting import PATIENCE_S, eventually

OVERVIEW = MirrorOverview(topics_age_ms=0, groups_age_ms=0)
REPORT = MirrorReport("m", groups=(Finding("g", "following"),), overview=OVERVIEW)
CURRENT = MirrorInfo(TopicId(16), 0, Offset(0), Offset(5), 0, 5, 0, 0, "", False, 0, report=REPORT, report_ms=0)


def status(config: dict[str, str] | None = None, **fields: object) -> list[MirroredTopic]:
    info = TopicInfo("t", TopicId(16), (0,), {"mirror": "following", "mirror_source": "corgi://a:1", **(config or {})})
    return summarize([info], {(info.topic, 0): msgspec.structs.replace(CURRENT, **fields)})


def with_overview(**fields: object) -> MirrorReport:
    return msgspec.structs.replace(REPORT, overview=msgspec.structs.replace(OVERVIEW, **fields))


def test_current_copy_is_protected() -> None:
    [topic] = status()
    assert (topic.protected, topic.warnings, [one.state for one in topic.groups]) == (True, (), ["following"])


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"report": None, "report_ms": -1}, "unknown"),
        ({"report": MirrorReport("m", groups=())}, "unknown"),
        ({"report": msgspec.structs.replace(REPORT, groups=None)}, "not been copied yet"),
        ({"report_ms": 15_000}, "unknown"),
        ({"report": with_overview(topics_age_ms=15_000)}, "unknown"),
        ({"report": with_overview(groups_age_ms=15_000)}, "not been copied for 15 s"),
        ({"report": with_overview(problem="denied")}, "denied"),
        ({"silent_ms": 15_000}, "no mirror has reached"),
        ({"source_end": 9, "open_offsets": 4, "open_ms": 15_000}, "open transaction"),
        ({"jobs_behind_ms": 15_000}, "job state is no longer"),
    ],
)
def test_unknown_or_stale_copy_is_not_protected(fields: dict[str, object], text: str) -> None:
    [topic] = status(**fields)
    assert not topic.protected
    assert topic.healthy == (fields.get("report", REPORT) is None)
    assert text in " ".join((topic.problem, *topic.warnings))


@pytest.mark.parametrize(
    ("config", "fields"),
    [
        ({"queues": "true"}, {"report": None, "report_ms": -1}),
        ({"queues": "true", "label.mirror_without_jobs": "true"}, {}),
        ({}, {"report": with_overview(groups=(Finding("shares", "unsupported"),))}),
    ],
    ids=["old mirror", "no right to job state", "share group"],
)
def test_what_was_never_copied_is_healthy_but_unprotected(config: dict[str, str], fields: dict[str, object]) -> None:
    [topic] = status(config, **fields)
    assert (topic.healthy, topic.protected) == (True, False)
    assert topic.state == ("stalled" if "queues" in config else "following")


@pytest.mark.parametrize(("flags", "code"), [((), 3), (("--lenient",), 0)])
def test_only_a_lenient_status_accepts_missing_job_state(
    monkeypatch: pytest.MonkeyPatch, flags: tuple[str, ...], code: int
) -> None:
    topics = status({"queues": "true", "label.mirror_without_jobs": "true"})
    monkeypatch.setattr("corgi.cli.copies.mirror.run", lambda work: work.close() or (topics, {}))
    assert main(["mirror", "status", *flags]) == code


def test_job_state_that_is_no_longer_copied_is_unhealthy() -> None:
    [topic] = status({"queues": "true", "label.mirror_without_jobs": "true"}, jobs_behind_ms=15_000)
    assert (topic.state, topic.healthy) == ("stalled", False)


def test_groups_of_a_dead_mirror_are_stale_and_its_missing_topics_stay() -> None:
    missing, topic = status(report=with_overview(topics=(Finding("a", "missing", "why"),)), report_ms=60_000)
    assert (missing.state, missing.problem, topic.groups[0].state) == ("missing", "why", "stale")


def test_short_transaction_is_only_lag() -> None:
    [topic] = status(source_end=9, open_offsets=4, open_ms=2000, behind_ms=10)
    assert (topic.protected, topic.lag, topic.lag_open, topic.lag_s) == (True, 4, 4, 2.0)


def test_job_state_counts_as_lag() -> None:
    [topic] = status(jobs_behind_ms=7000)
    assert (topic.protected, topic.lag_s, topic.jobs_lag_s) == (True, 7.0, 7.0)
    [topic] = status({"queues": "true"})
    assert (topic.state, topic.jobs_lag_s) == ("stalled", None)


def test_metrics_show_the_same_status() -> None:
    metrics = MirrorMetrics(Totals())
    metrics.update(status(report=with_overview(topics=(Finding("a", "missing", "why"),)), skipped=3, jobs_behind_ms=9))
    found = {(one.name, *one.labels.values()): one.value for family in metrics.collect() for one in family.samples}
    assert (found["corgi_mirror_protected", "a"], found["corgi_mirror_protected", "t"]) == (0, 1)
    assert (found["corgi_mirror_skipped_messages", "t"], found["corgi_mirror_group_protected", "g"]) == (3, 1)
    assert found["corgi_mirror_jobs_lag_seconds", "t"] == 0.009
    assert ("corgi_mirror_lag_messages", "a") not in found


@pytest.fixture
async def world() -> AsyncIterator[MirrorFixture]:
    async with two_clusters(native=True) as found:
        await found.source.topics.create("t", partitions=1)
        yield found


async def shown(world: MirrorFixture, name: str, condition: Callable[[MirroredTopic], object]) -> MirroredTopic:
    async def check() -> MirroredTopic | None:
        topic = await world.state(name)
        return topic if condition(topic) else None

    return await eventually(partial(false_on_error, check))


async def command(world: MirrorFixture, *words: str) -> subprocess.CompletedProcess[str]:
    line = [sys.executable, "-m", "corgi", "mirror", "status", *words, "--cluster", world.target_broker.servers]
    return await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, timeout=PATIENCE_S)


@pytest.mark.long
@pytest.mark.parametrize("native", [False, True])
async def test_messages_behind_an_open_transaction_are_lag(native: bool) -> None:
    async with two_clusters(native=native) as world:
        await world.source.topics.create("t", partitions=1)
        await world.fill("t", 1)
        async with AIOKafkaProducer(bootstrap_servers=world.source_broker.kafka_servers, transactional_id="x") as slow:
            await slow.begin_transaction()
            await slow.send_and_wait("t", b"undecided", partition=0)
            await world.fill("t", 3)
            async with world.mirror():
                topic = await shown(world, "t", lambda one: one.copied)
            await slow.abort_transaction()
        assert (topic.lag, topic.lag_open) == (4, 4)
        assert "open transaction" in topic.notes[0]
        await world.source_broker.stop()
        assert (await world.promote(force=True)).missing == [Missing("t", 0, 1, 5)]


@pytest.mark.long
async def test_skipped_topic_is_shown_with_or_without_other_copies(world: MirrorFixture) -> None:
    await world.target.topics.create("t")
    async with world.mirror():
        assert "not a copy" in (await shown(world, "t", lambda one: one.state == "missing")).problem
        await world.source.topics.create("u")
        await shown(world, "u", lambda one: one.protected)
        await eventually(lambda: _has_topics(world, {"t", "u"}))
        text = await command(world)
        assert (text.returncode, "t: this cluster has a topic of that name" in text.stderr) == (3, True)
        await world.target.topics.delete("t")
        await shown(world, "t", lambda one: one.protected)
        done = await command(world, "--output", "json")
    assert (done.returncode, [one["protected"] for one in json.loads(done.stdout)["topics"]]) == (0, [True, True])


async def _has_topics(world: MirrorFixture, names: set[str]) -> bool:
    return (await Target(world.target._shell).topics()).keys() == names


@pytest.mark.long
async def test_topic_deleted_in_the_source_is_shown_after_a_restart(world: MirrorFixture) -> None:
    await world.copy("t")
    await world.source.topics.delete("t")
    async with world.mirror():
        assert not (await shown(world, "t", lambda one: "no longer lists" in one.problem)).protected


@pytest.mark.long
async def test_settings_that_are_not_copied_are_shown(world: MirrorFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = Settings({}, ("tier=hot: no such setting",))

    async def read(_self: CorgiSource, names: list[str], _replicas: int) -> dict[str, Settings]:
        return dict.fromkeys(names, settings)

    monkeypatch.setattr(CorgiSource, "settings", read)
    async with world.mirror():
        assert "tier=hot" in (await shown(world, "t", lambda one: one.protected)).notes[0]
        settings = Settings({}, refusal="too large")
        assert not (await shown(world, "t", lambda one: "too large" in "".join(one.warnings))).protected
        settings = Settings({"queues": "true"})
        assert not (await shown(world, "t", lambda one: "cannot be updated" in "".join(one.warnings))).protected
        settings = Settings({"unheard_of": "1"})
        await world.source.topics.create("u")
        assert "unheard_of" in (await shown(world, "u", lambda one: "cannot be created" in one.problem)).problem


@pytest.mark.long
async def test_every_selected_group_is_shown(world: MirrorFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    cursors, groups = CorgiSource.cursors, CorgiSource.groups

    async def some(self: CorgiSource, name: str, *, stable: bool) -> object:
        if name == "denied":
            raise CorgiError("permission-denied", "no access")
        return await cursors(self, name, stable=stable)

    async def listed(self: CorgiSource) -> Groups:
        return (await groups(self))._replace(others=["shared", "excluded"])

    monkeypatch.setattr(CorgiSource, "cursors", some)
    monkeypatch.setattr(CorgiSource, "groups", listed)
    await world.fill("t", 5)
    for name in ("denied", "fine", "moved"):
        await world.commit(name, 1)
    expected = {"denied": "unreadable", "fine": "following", "moved": "left-alone", "shared": "unsupported"}
    async with world.mirror(groups="(?!excluded).*"):
        await world.has_offsets("moved", {0: 1})
        async with world.target.subscribe("t", group="moved") as subscription:
            await anext(aiter(subscription))
            await world.commit("moved", 4)
            topic = await shown(world, "t", lambda one: {g.name: g.state for g in one.groups} == expected)
            text = await command(world)
    assert (topic.state, topic.protected, text.returncode) == ("following", False, 3)
    assert all(name in text.stdout for name in expected)


@pytest.mark.long
@pytest.mark.parametrize("copied", [0, 2])
async def test_offsets_deleted_before_their_copy_are_recorded(world: MirrorFixture, copied: int) -> None:
    await world.fill("t", copied)
    async with world.mirror():
        await shown(world, "t", lambda one: one.protected and one.copied == copied)
    await world.fill("t", 5 - copied)
    await world.source.topics.trim("t", {0: 4})
    async with world.mirror():
        topic = await shown(world, "t", lambda one: one.skipped and one.protected)
    assert (topic.state, topic.skipped) == ("following", 4 - copied)
    assert f"{copied} to 3 of partition 0" in topic.notes[0]
