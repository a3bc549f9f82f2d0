"""A running mirror: it keeps the target's topics like the source's, and drives the copying of messages and offsets.

It stores nothing locally, so it can be killed at any time, and several can run at once.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Mapping
from functools import partial
from math import inf

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.mirroring import handover, mirrors
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.mirror.copier import Copier, Totals
from corgi.mirror.coverage import Copy, Coverage, ObservedSource, TopicPass
from corgi.mirror.denied_bookkeepers import copy_permitted, denial_note, tracks_letters
from corgi.mirror.denied_settings import Changes, without_denied, write_permitted
from corgi.mirror.freezing import REFUSALS, complete_handovers
from corgi.mirror.group_labels import GroupLabels
from corgi.mirror.groups import GroupPass, copy_offsets
from corgi.mirror.jobs import JobCopier, Selected
from corgi.mirror.omitted_parts import unselected_parts
from corgi.mirror.pace import Pace, monotonic
from corgi.mirror.partition import Partition
from corgi.mirror.plan import Selection, TopicPlan, companions, plan_topic
from corgi.mirror.results import await_results, hidden_topics, lacking_text
from corgi.mirror.source import Settings, Source, SourceTopic
from corgi.mirror.stalls import Stalls
from corgi.mirror.target import Target
from corgi.mirror.tombstones import TombstoneChecks
from corgi.mirror.users import follow_users
from corgi.wire.messages import TopicInfo

REPEAT_S = 60.0  # before the same warning is given again
SAID_MAX = 10_000
REPLACED = "the source no longer lists it, has recreated it, or was restored; keep clients off it"
HANDED_OVER = "the source has handed it over to another cluster; delete the copy, and mirror that cluster"


class Mirror:
    """Copies the selected topics from ``source`` to ``target``. ``say`` receives events and warnings as text.

    With ``users``, it also copies the users of a Corgi source. With ``deletions``, it deletes the copies of the topics
    that a Corgi source has deleted.
    """

    def __init__(
        self,
        source: Source,
        target: Target,
        selection: Selection,
        say: Callable[[str], None],
        pace: Pace | None = None,
        *,
        users: bool = False,
        deletions: bool = False,
    ) -> None:
        self._source = source
        self._target = target
        self._given = self._selection = selection  # the second includes the parts of the source's queues
        self._say = say
        self._users = users
        self._pace = pace or Pace()
        self._deletions = deletions
        self._stalls = Stalls()
        self._is_freezing = False  # a promoted topic has yet to be frozen in the source
        self._copier = Copier(source, target, self._pace, self._warn)
        self._jobs = None
        self._group_labels = None
        if source.jobs is not None:
            self._jobs = JobCopier(source.jobs, target, selection, self._warn, self._relist)
            self._group_labels = GroupLabels(source.jobs, target, selection, self._warn)
        self._coverage = Coverage(source.address, target, selection, self._warn)
        self._listed: dict[str, SourceTopic] = {}  # the topics of both clusters, as of the last plan
        self._present: dict[str, TopicInfo] = {}
        self._failures: dict[str, str] = {}  # of creating or changing each topic
        self._partitions: dict[tuple[TopicId, int], Partition] = {}
        self._selected = Selected()
        self._settings: dict[tuple[str, str], Settings] = {}  # by the source topic's name and ID
        self._settings_at = -inf
        self._denied: dict[str, dict[str, str]] = {}  # the settings that each copy may not get
        self._denied_at = -inf  # when they were last forgotten, so that they are tried again
        self._denied_bookkeepers: frozenset[str] | None = None  # as of the last pass over the offsets
        self._reconciled_from = -inf  # when the pass began that determined ``_selected``
        self._link = {
            mirrors.SOURCE: source.address,
            mirrors.TOPICS: selection.topics,
            mirrors.GROUPS: selection.groups,
        }
        self._started = False
        self._quiet_until: dict[str, float] = {}

    @property
    def totals(self) -> Totals:
        return self._copier.totals

    async def plan(self) -> list[TopicPlan]:
        """Return what would be done with each selected topic, in the order of their names. This changes nothing."""
        listed = await self._source.topics()
        self._present = present = await self._target.topics()
        await self._read_settings(listed)
        late = self._after_handover(listed)
        self._listed = {name: one for name, one in listed.items() if name not in late}
        topics = {name: one for name, one in self._listed.items() if self._selection.has_topic(name)}
        if self._group_labels is not None:
            copies = [info for name, info in present.items() if name in topics and info.settings.is_following]
            await self._group_labels.refresh(copies)
        address = self._source.address  # a promotion connects to the stored one
        moved = {} if address == self._link[mirrors.SOURCE] else {mirrors.SOURCE: address}
        return [
            plan_topic(
                one,
                present.get(name),
                self._settings_of_copy(one, present.get(name)),
                moved if self._started and name in present else self._link | moved,
            )
            for name, one in sorted(topics.items())
            if (name, one.id) in self._settings
        ]

    def has_topic(self, name: str) -> bool:
        """Return whether a topic is selected, by its name or as a part of a queue."""
        return self._selection.has_topic(name)

    async def _read_settings(self, listed: Mapping[str, SourceTopic]) -> None:
        """Read the settings of the selected topics, and select the parts that they imply."""
        if monotonic() >= self._settings_at + self._pace.settings_s:
            self._settings, self._settings_at = {}, monotonic()
        asked: set[str] = set()
        while True:
            known = {
                name: self._settings[name, one.id] for name, one in listed.items() if (name, one.id) in self._settings
            }
            selection = self._given
            if self._source.jobs is not None:  # a copy's parts stay selected after its source topic is deleted
                configs = {name: settings.values for name, settings in known.items()}
                selection = selection.with_copied_parts(self._present).with_parts(configs)
            unknown = sorted(filter(selection.has_topic, listed.keys() - known.keys() - asked))
            if not unknown:
                break
            asked.update(unknown)
            for name, settings in (await self._source.settings(unknown, self._target.replicas)).items():
                self._settings[name, listed[name].id] = settings
        self._selection = selection

    def _after_handover(self, listed: Mapping[str, SourceTopic]) -> set[str]:
        """Return the selected topics that get no copy, because the source has handed them, or all the others, over."""
        freezer, present = self._source.freezer, self._present
        if freezer is None:
            return set()
        selected = {name: one for name, one in listed.items() if self._selection.has_topic(name)}
        copies = [info.config for name, info in present.items() if self._selection.has_topic(name)]
        own = [config for config in copies if handover.source_history(config) == freezer.history]
        is_over = handover.has_handed_over(freezer.history, own) and any(
            handover.HANDOVER in config and config.get(mirrors.TOPICS) == self._selection.topics for config in own
        )
        late = {
            name for name, one in selected.items() if name not in present and (is_over or self._is_being_promoted(one))
        }
        for name in sorted(late):
            self._warn(f"{name} is not copied, because the source has handed over to this cluster", inf)
        return late

    def _settings_of_copy(self, topic: SourceTopic, copy: TopicInfo | None) -> Settings:
        settings = self._settings[topic.name, topic.id]
        if copy is not None:
            settings = without_denied(settings, self._denied.get(topic.name, {}), copy.config)
        if self._lacks_bookkeeper(topic.name, copy):
            settings = settings._replace(values=settings.values | {mirrors.WITHOUT_BOOKKEEPER: "true"})
        return self._labelled(settings, copy)

    def _lacks_bookkeeper(self, name: str, copy: TopicInfo | None) -> bool:
        if self._denied_bookkeepers is None:
            return copy is not None and mirrors.WITHOUT_BOOKKEEPER in copy.config
        return any(tracks_letters(one, name, self._listed) for one in self._denied_bookkeepers)

    def _labelled(self, settings: Settings, copy: TopicInfo | None) -> Settings:
        """Add the labels on consumer groups, and one that tells job state that cannot be copied from a late copy."""
        if self._group_labels is not None:
            labels = self._group_labels.of(settings.values, copy, sets_selection=not self._started)
            settings = settings._replace(values=settings.values | labels)
        if self._jobs is None or not ParsedSettings.of(settings.values).queues:
            return settings
        refused = self._jobs.refused
        if refused is None:
            refused = copy is not None and mirrors.WITHOUT_JOBS in copy.config
        return settings._replace(values=settings.values | {mirrors.WITHOUT_JOBS: "true"}) if refused else settings

    async def run(self) -> None:
        """Copy until cancelled, or until all selected topics are promoted, and frozen in the source if it allows that.

        Raises CorgiError if the first look at the clusters fails, or the target is too old for mirrors. Later
        failures, and those of single topics, are reported and retried.
        """
        plans = await self._reconcile()
        if not plans:
            self._say(f"no topic of the source matches {self._selection.topics!r} yet")
        self._started = True
        await self._coverage.write()  # a copy without a report would pass for that of an older mirror
        async with asyncio.TaskGroup() as tasks:
            followers = [tasks.create_task(self._follow_groups()), tasks.create_task(self._follow_jobs())]
            checks = TombstoneChecks(self._source, self._target, self._copier.write, self._pace)
            followers.append(tasks.create_task(checks.run(lambda: self._partitions.values())))  # noqa: PLW0108 - it is replaced
            followers.append(tasks.create_task(self._coverage.run()))
            if self._users:
                followers.append(tasks.create_task(follow_users(self._source, self._target, self._pace, self._warn)))
            lanes: dict[int, asyncio.Task[None]] = {}
            while self._is_freezing or not _finished(plans):
                for lane in self._copier.lanes.keys() - lanes.keys():
                    lanes[lane] = tasks.create_task(self._copier.run(lane))
                await self._until_stale()
                try:
                    plans = await self._reconcile()
                except CorgiError as error:
                    self._warn(error.message)
            for task in (*followers, *lanes.values()):
                task.cancel()
        self._say("all topics are promoted")

    async def _until_stale(self) -> None:
        await asyncio.sleep(self._pace.retry_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._pace.topics_s):
                await self._copier.stale.wait()
        self._copier.stale.clear()

    async def _reconcile(self) -> list[TopicPlan]:
        began, self._failures = monotonic(), {}
        if began >= self._denied_at + self._pace.settings_s:
            self._denied, self._denied_at = {}, began
        plans = await self.plan()
        await self._freeze_source()
        if self._deletions and await self._delete_copies():
            plans = await self.plan()
        if any([await self._carry_out(plan) for plan in plans]):
            plans = await self.plan()
        self._warn_of_dropped(plans)
        self._warn_of_omitted_parts(plans)
        hidden = await hidden_topics(self._source, self._listed, self._present, self._selection.has_topic)
        before, self._partitions = self._partitions, {}
        following = []
        for plan in plans:
            if plan.target is None or plan.action not in ("follow", "stop"):
                continue
            count = min(len(plan.target.groups), len(plan.source.leaders))
            its = [before.get((plan.target.topic, p)) or Partition(plan.source, plan.target, p) for p in range(count)]
            self._partitions.update({(plan.target.topic, one.number): one for one in its})
            if plan.action == "follow" and not any(one.stopped for one in its):
                following.append((plan, plan.target, its))
        lanes: dict[int, list[Partition]] = {}
        for plan, target, its in following:
            for one in its:
                one.source, one.target = plan.source, target
                lanes.setdefault(one.leader.lane, []).append(one)
        self._copier.lanes = lanes
        pairs = [(plan.source, target) for plan, target, _ in following]
        uncopied = self._uncopied(plans, {source.name for source, _ in pairs})
        frozen = {source.name for source, _ in pairs if self._is_being_promoted(source)}
        self._selected = Selected(pairs, [*uncopied, *hidden], frozen)
        self._reconciled_from = began
        await self._stop_recreated(plans)
        self._coverage.topics_read(self._topic_pass(plans, began))
        return plans

    def _warn_of_dropped(self, plans: list[TopicPlan]) -> None:
        for plan in plans:
            if plan.action in ("create", "follow"):
                for setting in plan.settings.dropped:
                    self._warn(f"a setting is not copied: {setting}", inf)

    def _warn_of_omitted_parts(self, plans: list[TopicPlan]) -> None:
        if self._jobs is None or self._selection.topics == mirrors.EVERYTHING:
            return
        copies = [plan.target for plan in plans if plan.action == "follow" and plan.target is not None]
        for note in unselected_parts(copies, self._listed, self._present, self._selection):
            self._warn(note, inf)

    def _uncopied(self, plans: list[TopicPlan], following: Collection[str]) -> list[str]:
        """Return the selected topics that may have results, and lack a copy or partitions, or are stopped."""
        names = set(filter(self._selection.has_topic, self._listed))
        for plan in plans:
            name = plan.source.name
            if name in following:
                is_uncopied = bool(plan.more_partitions)
            else:
                is_uncopied = plan.action in ("follow", "stop", "create")
            if not is_uncopied:
                names.discard(name)
        return sorted(names)

    async def _freeze_source(self) -> None:
        copies = [info for name, info in self._present.items() if self._selection.has_topic(name)]
        errors = await complete_handovers(self._source, self._target, self._listed, copies, self._say)
        for name, error in errors.items():
            self._warn(f"{name} is promoted, but cannot be frozen in the source: {error.message}")
        origins = {topic.origin for topic in self._listed.values()}
        for copy in copies:
            if handover.is_pending(copy.config) and copy.settings.mirror_origin not in origins:
                self._warn(f"{copy.name} is not frozen in the source, because {REPLACED}", inf)
        self._is_freezing = any(error.code not in REFUSALS for error in errors.values())

    async def _delete_copies(self) -> bool:
        """Delete the copies of the topics that the source has deleted. Return whether there were any."""
        source, deleted = self._source.jobs, False
        for name, copy in self._present.items():
            topic = self._listed.get(name)
            is_listed = topic is not None and topic.origin == copy.settings.mirror_origin
            if is_listed or not (self._selection.has_topic(name) and copy.settings.is_following):
                continue
            try:
                if source is not None and await source.has_deleted(copy):
                    await self._target.delete_copy(copy)
                    self._say(f"deleted {name}")
                    deleted = True
            except CorgiError as error:
                self._warn(f"{name} cannot be deleted: {error.message}")
        return deleted

    def _is_taken(self, topic: SourceTopic) -> bool:
        """Return whether the topic is frozen for another standby, so that its copy protects nothing new."""
        freezer = self._source.freezer
        return freezer is not None and freezer.freeze_of(topic)[1] not in ("", self._target.history)

    def _is_being_promoted(self, topic: SourceTopic) -> bool:
        freezer = self._source.freezer
        return freezer is not None and freezer.freeze_of(topic) == (handover.FROZEN, self._target.history)

    def _topic_pass(self, plans: list[TopicPlan], began: float) -> TopicPass:
        """Account for every selected topic of the source, and for the copies whose source topic is gone."""
        source_cluster = next((one.cluster for one in self._listed.values()), "")
        found = TopicPass(began, source_cluster, [], {}, self._present)
        for plan in plans:
            problem = plan.reason or self._failures.get(plan.source.name, "")
            if plan.action == "follow" and self._is_taken(plan.source):
                problem = HANDED_OVER
            if plan.action in ("create", "skip"):
                found.missing[plan.source.name] = problem or "it has not been created yet"
            elif plan.target is not None and plan.action != "promoted":
                found.copies.append(
                    Copy(plan.target, problem if plan.action == "follow" else "", plan.settings.dropped)
                )
                for name in companions(plan.target, self._listed):
                    if name in self._listed and not (name in self._present or self._selection.has_topic(name)):
                        found.missing[name] = f"the jobs of {plan.source.name} need it, but it is excluded"
        for name in filter(self._selection.has_topic, self._listed.keys() - {plan.source.name for plan in plans}):
            found.missing[name] = "the source has not returned its settings"
        for name in sorted(filter(self._selection.has_topic, self._present.keys() - self._listed.keys())):
            settings = self._present[name].settings
            same_cluster = source_cluster and settings.mirror_origin.startswith(f"{source_cluster}/")
            if settings.is_following and (same_cluster or settings.mirror_source == self._source.address):
                self._warn(f"the source no longer lists the topic {name}; its copy is kept", inf)
                found.copies.append(Copy(self._present[name], gone=True))
        return found

    async def _carry_out(self, plan: TopicPlan) -> bool:
        """Create or change a topic as planned. Return whether that changed anything."""
        name = plan.source.name
        if plan.reason and plan.action != "stop":
            self._warn(
                f"{'the settings of ' if plan.action == 'follow' else ''}{name} cannot be copied: {plan.reason}", inf
            )
        is_outdated = plan.action == "follow" and (plan.changes or plan.more_partitions)
        if plan.action != "create" and not is_outdated:
            return False
        try:
            denied = await write_permitted(plan.changes, partial(self._write, plan))
        except CorgiError as error:
            failure = f"cannot be {'created' if plan.action == 'create' else 'updated'}: {error.message}"
            self._failures[name] = f"it {failure}"
            self._warn(f"{name} {failure}")
            return False
        if denied:
            self._denied[name] = self._denied.get(name, {}) | denied
        return True

    async def _write(self, plan: TopicPlan, changes: Changes) -> None:
        name = plan.source.name
        if plan.target is None:
            settings = {key: value for key, value in changes.items() if value is not None}
            await self._target.create(name, len(plan.source.leaders), settings, plan.settings.anchor)
            self._say(f"created {name}")
        elif plan.more_partitions or any(plan.target.config.get(key) != value for key, value in changes.items()):
            # Naming the state makes the change fail if the topic was promoted meanwhile.
            await self._target.alter(name, plan.more_partitions, {**changes, mirrors.STATE: mirrors.FOLLOWING})
            self._say(f"updated {name}")

    async def _stop_recreated(self, plans: list[TopicPlan]) -> None:
        for plan in plans:
            if plan.action == "stop" and plan.target is not None:
                first = self._partitions[plan.target.topic, 0]
                if not first.stopped:
                    first.forget()
                    await self._copier.write([(first, write) for write in first.stop(plan.reason)])

    async def _follow_groups(self) -> None:
        selection, retry_at = self._selection, -inf
        while True:
            began = monotonic()
            if began >= retry_at:  # the rights on a denied bookkeeper may have been granted
                selection, retry_at = self._selection, began + self._pace.settings_s
            readers: dict[str, set[str]] = {}
            topics = [info for _, info in self._selected.following]
            try:
                copy = partial(self._copy_offsets, topics, readers)
                result, selection = await copy_permitted(self._source, self._target, topics, selection, copy)
            except CorgiError as error:
                self._coverage.groups_failed(error.message)
                self._warn(f"offsets cannot be copied: {error.message}")
            else:
                for topic, groups in () if self._jobs is None else self._jobs.consumer_groups():
                    readers.setdefault(topic, set()).update(groups)
                self._coverage.groups_copied(began, topics, readers, result)
                self._denied_bookkeepers = selection.denied
                for name in sorted(selection.denied):
                    self._warn(denial_note(name), inf)
                if result.failure is not None and not result.failure.code.startswith("mirror-"):
                    self._warn(f"offsets cannot be copied: {result.failure.message}")
                for problem in result.unreadable.values():
                    self._warn(f"offsets cannot be copied: {problem}")
                for name in sorted(result.active):
                    self._warn(f"the consumer group {name} has members in this cluster, so its offsets are not copied")
                for name in result.others:
                    self._warn(f"the progress of {name} as a share group is not copied", inf)
            await asyncio.sleep(self._pace.groups_s)

    async def _copy_offsets(
        self, topics: list[TopicInfo], readers: dict[str, set[str]], selection: Selection
    ) -> GroupPass:
        """Run one pass, and replace the contents of ``readers`` with each topic's consumer groups."""
        source = ObservedSource(self._source, selection)
        result = await copy_offsets(source.as_source(), self._target, topics, selection, self._await_results)
        readers.clear()
        readers.update(source.readers)
        return result

    async def _await_results(self) -> list[str]:
        """Wait for the results of the offsets that were read, and return the topics and partitions that lack some."""
        if self._jobs is not None and (lacking := await self._jobs.next_cut()) is not None:
            return lacking
        uncopied = self._selected.uncopied
        lacking = await await_results(
            self._source,
            self._target,
            self.has_topic,
            stalls=self._stalls,
            stall_s=self._pace.stall_s,
            warn=self._warn,
        )
        lacking += uncopied
        if lacking:
            self._warn(lacking_text(lacking))
        return lacking

    async def _follow_jobs(self) -> None:
        if self._jobs is not None:
            await self._jobs.run(lambda: self._selected, self._pace)

    async def _relist(self) -> None:
        """Wait until the topics that the source has now are being followed."""
        wanted_at = monotonic()
        while self._reconciled_from < wanted_at:
            self._copier.stale.set()
            await asyncio.sleep(self._pace.retry_s / 2)

    def _warn(self, text: str, repeat_s: float = REPEAT_S) -> None:
        now = monotonic()
        if now >= self._quiet_until.get(text, -inf):
            if len(self._quiet_until) >= SAID_MAX:
                self._quiet_until.clear()
            self._quiet_until[text] = now + repeat_s
            self._say(f"warning: {text}")


def _finished(plans: list[TopicPlan]) -> bool:
    return {plan.action for plan in plans} - {"skip"} == {"promoted"}
