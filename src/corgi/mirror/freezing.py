"""Freezing the source's topics for a promotion, and after one (ADR 51).

A freeze has two stages. While a topic drains, it delivers no further jobs, so those that are running can publish and be
acknowledged, and prepared messages can be committed. Once it is frozen, only open transactions and spools can still add
to it, and open resets can move its offsets. All of them are waited for.

Invariant: a freeze is undone only after the target has shown that the topic's copy still follows.
"""

import asyncio
import re
import shlex
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.mirroring import handover
from corgi.base.support.formatting import plural
from corgi.mirror.pace import monotonic
from corgi.mirror.source import Freezer, Place, Position, Source, SourceTopic
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import HandoverInfo

CHECK_S = 0.05
REPORT_S = 0.3  # a worker reports within a third of this that an acknowledged job is still running
TOPICS_AT_ONCE = 16
NAMES_MAX = 5
REFUSALS = ("permission-denied", "topic-mirrored")  # which a retry does not cure
ONLY_QUIET = "so it was only checked for quiet; keep clients off it"
KAFKA = f"a Kafka source cannot be frozen, {ONLY_QUIET}"
TO_BE_FROZEN = "the source is not frozen; keep corgi mirror run running, which freezes it as soon as it reaches it"
STAYS_FROZEN = "the source stays frozen; to open it as with --no-freeze, so that both clusters run the same jobs, run"
UNSEEN_SPOOLS = "the source's spools may still have messages; seeing them needs Describe on the cluster"


class Findings(NamedTuple):
    problems: list[str]
    warnings: list[str]


class Freezing:
    """The freeze of one source during one promotion. ``say`` receives each change of it.

    Attributes:
        frozen: The names of the topics that are frozen for the target.
        refused: The names of those that the source will not freeze.
    """

    def __init__(self, target: Target, say: Callable[[str], None]) -> None:
        self.frozen: set[str] = set()
        self.refused: set[str] = set()
        self._target = target
        self._say = say
        self._source: Source | None = None
        self._touched: dict[str, SourceTopic] = {}  # those that may be draining or frozen
        self._unfreeze = ""  # the command that undoes this freeze

    async def freeze(
        self, source: Source, topics: Sequence[SourceTopic], drain_s: float, patience_s: float, *, force: bool
    ) -> Findings:
        """Freeze the topics that the source lets this login freeze. Raises CorgiError.

        It waits up to ``drain_s`` for running jobs, and up to ``patience_s`` for transactions, spools and resets.
        With ``force``, a topic that cannot be frozen at the moment is left for the mirror.
        """
        found, freezer = Findings([], []), source.freezer
        if freezer is None:
            return Findings([], [KAFKA])
        self._source = source
        taken = [one.name for one in topics if freezer.freeze_of(one)[1] not in ("", self._target.history)]
        if taken:
            found.problems.append(f"the source has handed {_some(taken)} over to another cluster")
            self.refused.update(taken)
        topics = [one for one in topics if one.name not in taken]
        if not topics or (taken and not force):
            return found
        self._unfreeze = await _unfreeze_command(source, freezer, topics)
        self._say(f"freezing the source; if this command is killed, repeat it, or run: {self._unfreeze}")
        running = [one for one in topics if freezer.freeze_of(one)[0] != handover.FROZEN]
        if drain_s:
            running = await self._set(freezer, running, handover.DRAINING, found, force=force)
            await _until_none(lambda: _unfinished_work(freezer, running), drain_s)
        found.warnings.extend(await _running_jobs(freezer, running))
        topics = [one for one in topics if one.name not in self.refused]
        frozen = await self._set(freezer, topics, handover.FROZEN, found, force=force)
        self.frozen.update(one.name for one in frozen)
        found.problems.extend(await _until_none(lambda: _promised_writes(freezer, frozen), patience_s))
        found.problems.extend(_undecided(await freezer.handovers(frozen)))
        found.warnings.extend(await _unknown_spools(freezer, frozen))
        return found

    async def confirm(self) -> None:
        """After the promotion, freeze again what may have been unfrozen, and record that. Raises CorgiError."""
        if self._source is None or self._source.freezer is None:
            return
        topics = [self._touched[name] for name in sorted(self.frozen)]
        errors = await _freeze_all(self._source.freezer, topics, handover.FROZEN, self._target.history)
        if errors:
            raise next(iter(errors.values()))
        for topic in topics:
            await self._target.alter(topic.name, 0, {handover.HANDOVER: handover.COMPLETE})
        if topics:
            self._say(f"{STAYS_FROZEN}: {self._unfreeze}")

    async def undo(self, keep: Collection[str]) -> None:
        """Unfreeze the source, unless a topic in ``keep`` may have been promoted, or say how to. This never raises."""
        if not self._touched or self._source is None or (freezer := self._source.freezer) is None:
            return
        remedy = f"repeat the promotion, or run: {self._unfreeze}"
        if keep:
            self._say("the source stays frozen, because some topics may be promoted; repeat the promotion")
            return
        following: list[str] = []
        try:
            await self._forget_taken(self._source, freezer)
            present = await self._target.topics()
            following = [name for name, info in present.items() if info.settings.is_following]
            errors = await _for_each(
                [self._touched[name] for name in following if name in self._touched], freezer.unfreeze
            )
        except CorgiError as error:
            errors = {"": error}
        if errors:
            self._say(f"the source may still be frozen ({next(iter(errors.values())).message}); {remedy}")
        elif left := self._touched.keys() - set(following):
            self._say(f"{_some(left)} stay frozen in the source, because they no longer follow here")
        elif self._touched:
            self._say("the source is no longer frozen")

    async def _forget_taken(self, source: Source, freezer: Freezer) -> None:
        """Forget the topics that are gone, or that another standby has frozen first."""
        for name, topic in (listed := await source.topics()).items():
            if freezer.freeze_of(topic)[1] not in ("", self._target.history):
                self._touched.pop(name, None)
        self._touched = {name: one for name, one in self._touched.items() if name in listed}

    async def _set(
        self, freezer: Freezer, topics: Sequence[SourceTopic], stage: str, found: Findings, *, force: bool
    ) -> list[SourceTopic]:
        """Bring topics to a stage, and return those that have reached it."""
        self._touched.update({one.name: one for one in topics})
        errors = await _freeze_all(freezer, topics, stage, self._target.history)
        reasons: dict[str, list[str]] = {}
        for name, error in errors.items():
            if error.code in REFUSALS:
                self.refused.add(name)
                del self._touched[name]
            elif not force:
                raise error
            reasons.setdefault(_reason(error), []).append(name)
        for reason, names in reasons.items():
            found.warnings.append(f"the source cannot freeze {_some(names)} ({reason}), {ONLY_QUIET}")
        return [one for one in topics if one.name not in errors]


async def await_promises(source: Source, partitions: Sequence[Position], patience_s: float) -> list[str]:
    """Wait for the open transactions, and for the oldest prepared messages. Return a problem for each that stays."""
    freezer = source.freezer
    topics = list({one.topic.name: one.topic for one in partitions}.values())
    assert freezer is not None
    ends = await source.bounds(partitions)
    oldest = {place: one.prepared_since_ms for place, one in (await freezer.handovers(topics)).items() if one.prepared}

    async def remaining() -> list[str]:
        bounds, waiting = await source.bounds(partitions), await freezer.handovers(topics)
        unstable = sorted(place for place, one in bounds.items() if one.stable < ends[place].end)
        found = [f"{name}/{partition} has an open transaction" for name, partition in unstable]
        return found + _undecided(
            {place: one for place, one in waiting.items() if one.prepared_since_ms == oldest.get(place)}
        )

    is_open = oldest or any(one.stable < one.end for one in ends.values())
    return await _until_none(remaining, patience_s) if is_open else []


async def freeze_after_promotion(
    target: Target,
    copies: Sequence[TopicInfo],
    open_source: Callable[[str], AbstractAsyncContextManager[Source]],
    say: Callable[[str], None],
) -> tuple[list[str], list[str]]:
    """Freeze the sources of promoted copies, or leave that to a mirror. Return the frozen topics, and warnings.

    Raises CorgiError if the target cannot record it.
    """
    copies = [copy for copy in copies if handover.source_history(copy.config)]
    for copy in copies:
        await target.alter(copy.name, 0, {handover.HANDOVER: handover.PENDING})
    names, warnings = {copy.name for copy in copies}, []
    for address in sorted({copy.settings.mirror_source for copy in copies}):
        pending = [copy for name, copy in (await target.topics()).items() if name in names]
        try:
            async with open_source(address) as source:
                errors = await complete_handovers(source, target, await source.topics(), pending, say)
            warnings += [f"the source cannot freeze {name} ({_reason(error)})" for name, error in errors.items()]
        except CorgiError as error:
            warnings.append(f"the source cannot be read: {error.message}")
    left = {name for name, copy in (await target.topics()).items() if handover.is_pending(copy.config)}
    return sorted(names - left), [*warnings, TO_BE_FROZEN] if names & left else warnings


async def possible_writes(freezer: Freezer, topics: Sequence[SourceTopic]) -> list[str]:
    """Return what may still add messages to frozen topics, including what is unknown. Raises CorgiError."""
    return await _promised_writes(freezer, topics) + await _unknown_spools(freezer, topics)


async def check_abandoned(frozen: Sequence[TopicInfo], standby: Target) -> None:
    """Raise CorgiError "topic-frozen" unless the topics are frozen for this standby, and its copies still follow."""
    present = await standby.topics()
    if others := [info.name for info in frozen if info.settings.freeze_for != standby.history]:
        problem = f"the freeze of {_some(others)} is for another cluster"
        raise CorgiError("topic-frozen", problem, hint="name that cluster with --standby, or use --exclude")
    following = {name for name, copy in present.items() if copy.settings.is_following}
    if promoted := {info.name for info in frozen} - following:
        problem = f"the standby has promoted or deleted {_some(promoted)}, so both clusters could run the same jobs"
        raise CorgiError("topic-frozen", problem, hint="complete the handover there: corgi mirror promote")


async def complete_handovers(
    source: Source,
    target: Target,
    topics: Mapping[str, SourceTopic],
    copies: Collection[TopicInfo],
    say: Callable[[str], None],
) -> dict[str, CorgiError]:
    """Freeze the source's ``topics`` whose copies were promoted without that. Return the error of each that is not.

    A topic that was recreated, or a cluster that was restored or has only the same address, is left alone.
    """
    pending = [
        topics[copy.name]
        for copy in copies
        if handover.is_pending(copy.config)
        and copy.name in topics
        and topics[copy.name].origin == copy.settings.mirror_origin
    ]
    freezer = source.freezer
    if freezer is None:
        return {}

    async def complete(topic: SourceTopic) -> None:
        await freezer.freeze(topic, handover.FROZEN, freezer.freeze_of(topic)[1] or target.history)
        await target.alter(topic.name, 0, {handover.HANDOVER: handover.COMPLETE})
        say(f"froze {topic.name} in the source; to see what it has accepted since, run: corgi mirror compare")

    return await _for_each(pending, complete)


async def _unfreeze_command(source: Source, freezer: Freezer, topics: Sequence[SourceTopic]) -> str:
    """Return the command that opens these topics, and none that another promotion has frozen."""
    names = {topic.name for topic in topics}
    frozen = {name for name, topic in (await source.topics()).items() if freezer.freeze_of(topic)[0]}
    words = ["corgi", "mirror", "unfreeze", "--cluster", source.address]
    if len(names) <= NAMES_MAX or frozen - names:
        words += ["--topics", "|".join(map(re.escape, sorted(names)))]
    return shlex.join(words)


async def _freeze_all(
    freezer: Freezer, topics: Sequence[SourceTopic], stage: str, successor: str
) -> dict[str, CorgiError]:
    return await _for_each(topics, lambda topic: freezer.freeze(topic, stage, successor))


async def _for_each(
    topics: Sequence[SourceTopic], call: Callable[[SourceTopic], Awaitable[None]]
) -> dict[str, CorgiError]:
    """Call for several topics at a time, and return the errors. After a temporary one, the rest get that too."""
    errors: dict[str, CorgiError] = {}
    failures: list[CorgiError] = []

    async def attempt(topic: SourceTopic) -> None:
        try:
            await call(topic)
        except CorgiError as error:
            errors[topic.name] = error
            if error.retryable:
                failures.append(error)

    for at in range(0, len(topics), TOPICS_AT_ONCE):
        if failures:
            return errors | {topic.name: failures[0] for topic in topics[at:]}
        await asyncio.gather(*map(attempt, topics[at : at + TOPICS_AT_ONCE]))
    return errors


async def _until_none(find: Callable[[], Awaitable[list[str]]], patience_s: float) -> list[str]:
    """Wait until ``find`` returns nothing. Otherwise return its last result."""
    deadline = monotonic() + patience_s
    while (found := await find()) and monotonic() < deadline:  # noqa: ASYNC110 - the source sends no event
        await asyncio.sleep(CHECK_S)
    return found


async def _running_jobs(freezer: Freezer, topics: Sequence[SourceTopic]) -> list[str]:
    counts: dict[str, int] = {}
    for (name, _), one in (await freezer.handovers(topics)).items():
        counts[name] = counts.get(name, 0) + one.in_flight
    return [
        f"workers still had {plural(count, 'job')} of {name} at the freeze; they run again here unless acknowledged"
        for name, count in sorted(counts.items())
        if count
    ]


async def _unfinished_work(freezer: Freezer, topics: Sequence[SourceTopic]) -> list[str]:
    if found := await _running_jobs(freezer, topics) or _undecided(await freezer.handovers(topics)):
        return found
    await asyncio.sleep(REPORT_S)
    return await _running_jobs(freezer, topics)


def _undecided(partitions: Mapping[Place, HandoverInfo]) -> list[str]:
    counts: Counter[str] = Counter()
    for (name, _), one in partitions.items():
        counts[name] += one.prepared
    return [
        f"the source's {name} has {plural(count, 'prepared message')} to commit or roll back; see: corgi tx list"
        for name, count in sorted(counts.items())
        if count
    ]


async def _spools(freezer: Freezer, topics: Sequence[SourceTopic]) -> dict[int, int | None] | None:
    """Like ``Freezer.spooling_nodes``. Return None if this login may not see them."""
    try:
        return await freezer.spooling_nodes(topics)
    except CorgiError as error:
        if error.code != "permission-denied":
            raise
        return None


async def _unknown_spools(freezer: Freezer, topics: Sequence[SourceTopic]) -> list[str]:
    spools = await _spools(freezer, topics)
    if spools is None:
        return [UNSEEN_SPOOLS]
    silent = [node for node, count in spools.items() if count is None]
    return [f"node {node} of the source is down, and may have spooled messages" for node in silent]


async def _promised_writes(freezer: Freezer, topics: Sequence[SourceTopic]) -> list[str]:
    """Return what may still change the topics. Spools come first, because they drain into the partitions."""
    spools = await _spools(freezer, topics) or {}
    found = [f"node {node} of the source has spooled messages" for node, count in spools.items() if count]
    for (name, partition), one in sorted((await freezer.handovers(topics)).items()):
        if not one.frozen:
            found.append(f"{name}/{partition} was unfrozen in the source")
        elif one.in_transaction:
            found.append(f"{name}/{partition} has a transaction that has not ended")
    resetting = await freezer.resetting_groups() if topics else ()
    return found + [f"the consumer group {name} is still being reset in the source" for name in resetting]


def _reason(error: CorgiError) -> str:
    return "this login lacks AlterConfigs" if error.code == "permission-denied" else error.message


def _some(names: Collection[str]) -> str:
    return ", ".join(sorted(names)) if len(names) <= NAMES_MAX else plural(len(names), "topic")
