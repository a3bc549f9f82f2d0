"""What a mirror would copy and what it would leave behind, for ``--dry-run``."""

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.mirror.batches import UncopyableError, prepare
from corgi.mirror.final_settings import OVERRIDDEN
from corgi.mirror.groups import read_offsets
from corgi.mirror.plan import Action, Selection, TopicPlan
from corgi.mirror.source import Bounds, Place, Position, Source, SourceTopic

SAMPLE_BYTES = 16 * KIB  # that are read from the start of each partition


class TopicReport(msgspec.Struct, frozen=True):
    """One source topic. ``offsets`` is the number that it holds, and ``dropped`` its settings without an equivalent."""

    name: str
    action: Action
    reason: str
    partitions: int
    offsets: int | None
    settings: dict[str, str]
    dropped: tuple[str, ...]


class AclReport(msgspec.Struct, frozen=True):
    """An access rule, which is never copied. ``problem`` says why it cannot be created in Corgi either."""

    rule: str
    problem: str


class Report(msgspec.Struct, frozen=True):
    """The result of a dry run. ``warnings`` lists what could not be read."""

    topics: list[TopicReport]
    groups: list[str]
    groups_not_copied: list[str]
    acls: list[AclReport]
    warnings: list[str]


async def survey(source: Source, plans: list[TopicPlan], selection: Selection) -> Report:
    """Read the sizes of the planned topics, their consumer groups and the ACLs. This changes nothing."""
    report = Report([], [], [], [], [])
    for plan in plans:
        topic, action, reason, offsets = plan.source, plan.action, plan.reason, None
        try:
            bounds = await source.bounds([Position(topic, p, 0) for p in range(len(topic.leaders))])
            offsets = sum(one.stable - one.start for one in bounds.values())
            if action in ("create", "follow") and (problem := await _uncopyable(source, topic, bounds)):
                action, reason = "stop", problem
        except CorgiError as error:
            report.warnings.append(error.message)
        values = {key: value for key, value in plan.settings.values.items() if key != OVERRIDDEN}
        dropped = plan.settings.dropped
        report.topics.append(TopicReport(topic.name, action, reason, len(topic.leaders), offsets, values, dropped))
    copied = {plan.source.name for plan in plans if plan.action in ("create", "follow")}
    try:
        listed = await source.groups()
        report.groups_not_copied.extend(filter(selection.has_group, listed.others))
        cursors, unreadable = await read_offsets(source, selection.groups_with_offsets(listed.with_offsets, copied))
        report.warnings.extend(unreadable.values())
        readers = {(one.group, topic) for (topic, _), its in cursors.items() if topic in copied for one in its}
        report.groups.extend(sorted({group for group, topic in readers if selection.has_offsets(group, topic)}))
    except CorgiError as error:
        report.warnings.append(f"the consumer groups cannot be read: {error.message}")
    try:
        report.acls.extend(AclReport(*one) for one in await source.acls())
    except CorgiError as error:
        report.warnings.append(f"the access rules cannot be read: {error.message}")
    return report


async def _uncopyable(source: Source, topic: SourceTopic, bounds: dict[Place, Bounds]) -> str:
    """Return why the oldest messages of a partition would stop the copy, or "". Raises CorgiError.

    An old message format is found there, because upgrading a broker or topic does not convert stored messages.
    """
    for (name, partition), (start, stable, _) in bounds.items():
        if start >= stable:
            continue
        at = Position(topic, partition, start)
        fetched = (await source.fetch(topic.leaders[partition].lane, [at], SAMPLE_BYTES, 0)).get(at.place)
        if fetched is None or fetched.problem:
            why = fetched.problem if fetched else "the source does not answer"
            raise CorgiError("mirror-source-failed", f"the message format of {name}/{partition} is unknown: {why}")
        try:
            prepare(fetched.records, fetched.aborted, 0, -1)
        except UncopyableError as error:
            return f"partition {partition}: {error}"
    return ""
