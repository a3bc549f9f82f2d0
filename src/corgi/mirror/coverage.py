"""The reports in which a mirror records, in the target, what it has selected and what of that it does not copy.

Partition 0 of each copy holds a report on its topic, which is written when it changes. One of them also holds the
overview of the whole mirror, which is renewed every few seconds, so that its age shows a mirror that has died. That is
the first copy that the mirror may write.
A mirror without any copy lists its topics in the labels of an empty topic, the placeholder, until it has one.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import blake2b
from math import inf
from typing import NamedTuple, cast

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.mirroring import mirrors
from corgi.base.mirroring.mirrors import CopiedCursor, Finding, FindingState, MirrorEntry, MirrorOverview, MirrorReport
from corgi.client.topics.api import Topics
from corgi.mirror.groups import GroupPass
from corgi.mirror.pace import monotonic
from corgi.mirror.partition import REPORT_S
from corgi.mirror.plan import Selection
from corgi.mirror.source import Place, Source
from corgi.mirror.target import Target, Write
from corgi.wire.messages import TopicInfo

GONE = "the source no longer lists this topic; delete the copy, or promote it with --force"
DENIED = "the mirror cannot write its copy"
LEFT_ALONE = "it has members in this cluster, but is further ahead in the source"
UNSUPPORTED = "the progress of a share group is not copied; to leave it behind, run the mirror with --groups"
REWRITE_S = 30.0  # of unchanged reports, which another mirror may have replaced
LIST_BYTES = mirrors.REPORT_BYTES_MAX // 4  # for each of the three lists in a report
PLACEHOLDER_TOPICS_MAX = 30  # an AlterTopic has at most 64 keys


class Copy(NamedTuple):
    """A selected topic that has a copy. ``problem`` says why its settings or partitions are out of date."""

    info: TopicInfo
    problem: str = ""
    dropped: Sequence[str] = ()
    gone: bool = False


class TopicPass(NamedTuple):
    """The selected topics as of ``began``. ``missing`` has the reason for each that has no copy."""

    began: float
    cluster: str  # the source's ID, or "" if it has no topics
    copies: list[Copy]
    missing: dict[str, str]
    present: Mapping[str, TopicInfo]  # all topics of the target


class ObservedSource:
    """A source that remembers which consumer groups it has returned selected offsets for, by topic."""

    def __init__(self, source: Source, selection: Selection) -> None:
        self._source = source
        self._selection = selection
        self.readers: dict[str, set[str]] = {}

    def __getattr__(self, name: str) -> object:
        return getattr(self._source, name)

    def as_source(self) -> Source:
        return cast("Source", self)

    async def cursors(self, group: str, *, stable: bool) -> list[tuple[Place, CopiedCursor]]:
        found = await self._source.cursors(group, stable=stable)
        for topic in {topic for (topic, _), _ in found}:
            if self._selection.has_offsets(group, topic):
                self.readers.setdefault(topic, set()).add(group)
        return found


class Coverage:
    """Collects the results of a mirror's passes over topics and consumer groups, and writes the reports."""

    def __init__(self, address: str, target: Target, selection: Selection, warn: Callable[[str], None]) -> None:
        self._address = address
        self._target = target
        self._warn = warn
        self._selection = selection
        self._topics = TopicPass(-inf, "", [], {}, {})
        self._readers: dict[TopicId, list[Finding]] = {}
        self._other_groups: list[Finding] = []
        self._groups_at: float | None = None
        self._groups_problem = ""
        self._written: dict[TopicId, tuple[MirrorEntry, float]] = {}  # without ages, and when to write it again
        self._denied: dict[TopicId, str] = {}  # the copies that refused their last report, and why
        self._changed = asyncio.Event()

    def topics_read(self, found: TopicPass) -> None:
        self._topics = found
        self._changed.set()

    def groups_copied(
        self, began: float, topics: Iterable[TopicInfo], readers: Mapping[str, set[str]], result: GroupPass
    ) -> None:
        """Record a pass over the committed offsets of ``topics``. ``readers`` has the consumer groups of each."""
        self._readers = {
            info.topic: [
                _finding(name, "left-alone", LEFT_ALONE) if name in result.active else _finding(name, "following")
                for name in sorted(readers.get(info.name, ()), key=lambda name: (name not in result.active, name))
            ]
            for info in topics
        }
        self._other_groups = [_finding(name, "unreadable", text) for name, text in sorted(result.unreadable.items())]
        self._other_groups += [_finding(name, "unsupported", UNSUPPORTED) for name in result.others]
        if result.failure is None or result.failure.code in ("mirror-conflict", "mirror-fenced"):
            self._groups_at, self._groups_problem = began, ""
        else:
            self._groups_problem = result.failure.message
        self._changed.set()

    def groups_failed(self, problem: str) -> None:
        self._groups_problem = problem
        self._changed.set()

    async def run(self) -> None:
        """Keep the reports up to date until cancelled."""
        while True:
            self._changed.clear()
            await self.write()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REPORT_S):
                    await self._changed.wait()

    async def write(self) -> None:
        """Write the reports that are due, or warn."""
        try:
            await self._write_reports()
            await self._keep_placeholder()
        except CorgiError as error:
            self._warn(f"the status cannot be recorded: {error.message}")

    async def _write_reports(self) -> None:
        copies, now = self._topics.copies, monotonic()
        holder = next((copy for copy in copies if copy.info.topic not in self._denied), None)
        due = []
        for copy in copies:
            entry = self._entry(copy, with_overview=copy is holder)
            written, again_at = self._written.get(copy.info.topic, (None, -inf))
            if entry != written or now >= again_at:
                due.append((copy, entry))
        errors = await self._target.write([Write(copy.info.groups[0], self._dated(entry, now)) for copy, entry in due])
        denied = {}
        for (copy, entry), error in zip(due, errors, strict=True):
            period_s = REPORT_S / 2 if copy is holder or copy.gone else REWRITE_S
            self._written[copy.info.topic] = (entry, -inf if error else now + period_s)
            if error is not None and error.code == "permission-denied":
                denied[copy.info.topic] = error.message
        if denied.keys() != self._denied.keys():
            self._changed.set()
        self._denied = denied
        if len(self._written) > len(copies):
            self._written = {copy.info.topic: self._written[copy.info.topic] for copy in copies}

    def _entry(self, copy: Copy, *, with_overview: bool) -> MirrorEntry:
        readers = self._readers.get(copy.info.topic)
        groups, overview = _fitting(readers or ()), None
        omitted = len(readers or ()) - len(groups)
        if with_overview:
            missing = self._missing()
            overview = MirrorOverview(_fitting(missing), _fitting(self._other_groups), _short(self._groups_problem))
            omitted += len(missing) - len(overview.topics) + len(self._other_groups) - len(overview.groups)
        problem, dropped = _short(copy.problem), _short("; ".join(copy.dropped))
        mirror = self._id(self._topics.cluster or self._address)  # the same for all addresses of the source
        report = MirrorReport(mirror, problem, dropped, None if readers is None else groups, omitted, overview)
        return MirrorEntry(copy.info.topic, 0, problem=GONE if copy.gone else "", report=report)

    def _dated(self, entry: MirrorEntry, now: float) -> MirrorEntry:
        if entry.report is None or entry.report.overview is None:
            return entry
        overview = msgspec.structs.replace(
            entry.report.overview,
            topics_age_ms=round((now - self._topics.began) * 1000),
            groups_age_ms=-1 if self._groups_at is None else round((now - self._groups_at) * 1000),
        )
        return msgspec.structs.replace(entry, report=msgspec.structs.replace(entry.report, overview=overview))

    def _id(self, source: str) -> str:
        identity = msgspec.msgpack.encode((source, self._selection.topics, self._selection.groups))
        return blake2b(identity, digest_size=6).hexdigest()

    def _missing(self) -> list[Finding]:
        reasons = dict(self._topics.missing)
        for copy in self._topics.copies:
            if copy.info.topic in self._denied:
                reasons[copy.info.name] = f"{DENIED}: {self._denied[copy.info.topic]}"
        return [_finding(name, "missing", reason) for name, reason in sorted(reasons.items())]

    async def _keep_placeholder(self) -> None:
        name = mirrors.PLACEHOLDER + self._id(self._address)
        present = self._topics.present.get(name)
        missing = [] if self._topics.copies else self._missing()
        labels = mirrors.placeholder_labels(self._address, missing[:PLACEHOLDER_TOPICS_MAX], len(missing))
        if missing and present is None:
            await self._target.create(name, 1, labels, -1)
        elif missing and present is not None:
            old = {key: value for key, value in present.config.items() if key.startswith(mirrors.PLACEHOLDER_LABEL)}
            if old != labels:
                await self._target.alter(name, 0, {**dict.fromkeys(old), **labels})
        elif present is not None:
            try:
                await Topics(self._target._shell).delete(name)
            except CorgiError as error:
                if error.code != "unknown-topic":
                    raise


def _finding(name: str, state: FindingState, problem: str = "") -> Finding:
    return Finding(_short(name), state, _short(problem))


def _short(text: str) -> str:
    return text[: mirrors.PROBLEM_CHARACTERS_MAX]


def _fitting(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    found, size = [], 0
    for finding in findings:
        size += len(msgspec.msgpack.encode(finding))
        if size > LIST_BYTES:
            break
        found.append(finding)
    return tuple(found)
