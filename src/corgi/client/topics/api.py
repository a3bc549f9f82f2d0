"""``mq.topics``: create, describe, list, alter and delete topics."""

import asyncio
import builtins
import json
import logging
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import NamedTuple, Unpack

from msgspec.structs import replace

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import RESERVED_NAMES, TopicId
from corgi.base.jobs.job_results import source_of
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.client.arguments import (
    OFFSET_MAX,
    Duration,
    Time,
    as_bytes,
    between,
    group_name,
    moment,
    seconds,
    short_id,
    topic_name,
)
from corgi.client.messages import Message, NodeDescription, PartitionDescription, TopicDescription
from corgi.client.topics.generated_settings import TopicSettings
from corgi.client.topics.stored_sizes import StoredSize, measure
from corgi.client.transport.requests import ask, ask_for, info_of, read_before_write, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import gather_writes, rule_out_effect, write_call
from corgi.wire.dedup_messages import DEDUP_ID_BYTES_MAX
from corgi.wire.messages import (
    AlterTopic,
    CreateTopic,
    DeleteRecords,
    DeleteRecordsReply,
    DeleteTopic,
    GroupInfo,
    ListOffsets,
    ListOffsetsReply,
    Metadata,
    MetadataReply,
    TopicInfo,
    TopicReply,
    WireMessage,
)
lazy from corgi.base.topics.queue_parts import TREATMENTS, parts_of_topic
lazy from corgi.base.topics.topic_kinds import KINDS, TopicKind, config_of, fixed_differences
lazy from corgi.client.pages import PAGE_BYTES, Load
lazy from corgi.client.topics import result_topics
lazy from corgi.client.topics.setting_texts import setting_text
lazy from corgi.client.topics.unused_settings import warn_of_unused_settings
lazy from corgi.client.transport.dedup_ids import free_id, partition_of_id
lazy from corgi.client.transport.fetching import FetchTarget, fetch, fetch_each

logger = logging.getLogger("corgi.client")
END, START, COMPACTED = -1, -2, -3
OFFSETS_AT_ONCE = 500  # partitions per ListOffsets request
READ_BYTES = 32 * 1024
OffsetResult = tuple[int, int]  # offset, and a timestamp or a ratio in thousandths
Numbers = list[int]  # an alias, because ``Topics.list`` hides the built-in
_Messages = list[Message[bytes]]
_Partitions = list[tuple[TopicId, int]]
TrimEntries = list[tuple[TopicId, int, int]]


class Fetched(NamedTuple):
    """The result of `mq.topics.fetch`.

    Attributes:
        messages: The messages, in order. There are none if the offsets hold only aborted or compacted messages.
        next_offset: Where to continue. It does not advance at the end of the partition or at an open transaction.
    """

    messages: list[Message[bytes]]
    next_offset: int


class Topics:
    """Administration of topics, available as ``mq.topics``. Each ``timeout`` includes retries."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    @write_call
    async def create(
        self,
        name: str,
        *,
        kind: TopicKind = "stream",
        partitions: int = 1,
        colocate_with: str = "",
        exist_ok: bool = False,
        results: Duration | None = None,
        timeout: Duration = "10s",
        **config: Unpack[TopicSettings],
    ) -> TopicDescription:
        """Create a topic. It accepts writes as soon as this returns.

        Args:
            name: The topic's name.
            kind: The topic's purpose, which selects its settings: `"events"`, `"jobs"`, `"tasks"`, `"inboxes"`,
                `"table"` or `"stream"`. A setting that you also pass takes precedence.
            partitions: The number of partitions.
            colocate_with: A topic with the same partition count. Partitions with the same number then share a Paxos
                group.
            exist_ok: If the topic exists, return it as it is. It is still refused if it differs in a setting that
                cannot be changed.
            results: With queues, keep the results of submitted jobs for this long. This also creates the topics
                `NAME.results` and `NAME.batches`. The setting `results_group` names the consumer group that gives the
                results: by default the only one in `cleanup_groups`, or else "workers".
            timeout: How long to wait for the cluster.
            **config: The topic's settings; see ``TopicSettings``.

        Returns:
            The topic.

        Raises:
            CorgiError: "topic-exists", "invalid-topic-name" or "invalid-argument".
        """
        topic_name(name)
        timeout_s = seconds(timeout, "timeout")
        if colocate_with != "":
            topic_name(colocate_with)
        _check_partitions(partitions, 1)
        stated = {key: text for key, text in _config_text(config).items() if text is not None}
        settings = {**config_of(kind), **stated}
        message = CreateTopic(name, partitions, settings, colocate_with, timeout_ms=int(timeout_s * 1000))
        if results is None:
            results = KINDS[kind].results
        if results is not None:
            topic = await self._create_with_results(message, result_topics.retention_ms(results), exist_ok=exist_ok)
        elif settings.get("results_group"):
            raise CorgiError("invalid-argument", "results_group needs results", hint='add results="1d"')
        else:
            topic = await self._create(message, exist_ok=exist_ok)
        warn_of_unused_settings(name, topic.config, settings)
        return topic

    async def _create_with_results(self, message: CreateTopic, keep_ms: int, *, exist_ok: bool) -> TopicDescription:
        """Create a topic and then its companions. With ``exist_ok``, this completes an interrupted creation."""
        name = message.name
        message = replace(message, config=result_topics.with_results(name, message.config))
        await read_before_write(self._shell, self._check_companions(message), message.timeout_ms / 1000)
        topic = await self._create(message, exist_ok=exist_ok)
        for companion, config in result_topics.companions(name, topic.config, keep_ms).items():
            request = CreateTopic(companion, len(topic.partitions), config, name, timeout_ms=message.timeout_ms)
            present = await self._create(request, exist_ok=True)
            if [one.group for one in present.partitions] != [one.group for one in topic.partitions]:
                text = f"{companion!r} is left from an earlier topic named {name!r}"
                raise CorgiError("topic-exists", text, hint="delete it, and repeat this call with exist_ok=True")
        return topic

    async def _check_companions(self, message: CreateTopic) -> None:
        """Raise the error with which a companion would be refused after its topic has been created."""
        name = message.name
        (topic,) = (await self._metadata((name,))).topics
        if topic.error and error_from_number(topic.error).code == "permission-denied":
            raise CorgiError("permission-denied", f"creating {name!r} with results needs Create and Describe on it")
        for info in (await self._metadata(None)).topics:  # a request by name would be denied before the topic exists
            if info.name not in result_topics.companion_names(name):
                continue
            if not source_of(info.name, info.config):
                raise CorgiError("topic-exists", f"results need the name {info.name!r}, which another topic has")
            if topic.error and len(info.groups) != message.partitions:
                text = f"{info.name!r} is left from an earlier topic named {name!r}"
                raise CorgiError("topic-exists", text, hint="delete it, and repeat this call")

    async def _create(self, message: CreateTopic, *, exist_ok: bool) -> TopicDescription:
        timeout_s = message.timeout_ms / 1000
        try:
            return self._described(await self._administer(message, timeout_s))
        except _RepeatedError as repeated:
            # An earlier attempt's response was lost. If the topic matches the request, this call created it.
            if repeated.error.code != "topic-exists":
                raise repeated.error from None
            topic = await self._existing(message)
            if len(topic.partitions) != message.partitions and not exist_ok:
                rule_out_effect()
                raise repeated.error from None
            return topic
        except CorgiError as error:
            if error.code != "topic-exists" or not exist_ok:
                raise
            return await self._existing(message)

    async def _existing(self, wanted: CreateTopic) -> TopicDescription:
        """Describe a topic that could not be created, and raise if it cannot become the wanted one."""
        topic = await self.describe(wanted.name)
        if wanted.config.get("results_group") and not topic.config.get("results_group"):
            hint = "results can only be enabled when a topic is created"
            raise _refusal(f"the topic {topic.name!r} already exists without results", hint)
        differences = fixed_differences(wanted.config, topic.config)
        if wanted.colocate_with and await self._are_apart(wanted.name, wanted.colocate_with):
            differences.append(f"no colocation with {wanted.colocate_with!r}")
        if differences:
            text = f"the topic {topic.name!r} already exists with {', '.join(differences)}"
            raise _refusal(text, "that cannot be changed, so delete it or use another name")
        if ParsedSettings.of(wanted.config).compacted and not ParsedSettings.of(topic.config).compacted:
            logger.warning('the topic %r already exists without compaction; alter it to cleanup="compact"', topic.name)
        return topic

    async def _are_apart(self, name: str, other: str) -> bool:
        """Return whether two topics are known not to be colocated."""
        try:
            route, other_route = await route_of(self._shell, name), await route_of(self._shell, other)
        except CorgiError:
            return False
        return route.is_colocated_with(other_route) is False

    async def list(self, *, system: bool = False) -> builtins.list[TopicDescription]:
        """Return all topics, sorted by name, without offsets.

        Args:
            system: Include Corgi's internal topics.
        """
        reply = await self._metadata(None)
        infos = [info for info in reply.topics if not info.error and (system or info.name not in RESERVED_NAMES)]
        infos.sort(key=attrgetter("name"))
        placements = {info.groups: info for info in infos}  # thousands of topics have only a few different ones
        partitions = {groups: _description(info, reply.groups).partitions for groups, info in placements.items()}
        return [TopicDescription(info.name, info.topic, partitions[info.groups], info.config) for info in infos]

    async def describe(self, name: str) -> TopicDescription:
        """Return a topic with the start and end offsets of its partitions.

        Args:
            name: The topic's name.

        Raises:
            CorgiError: "unknown-topic".
        """
        topic_name(name)
        reply = await self._metadata((name,), confirm=True)
        info = next((info for info in reply.topics if info.name == name), None)
        if info is None or info.error:
            error = error_from_number(info.error) if info is not None else CorgiError("unknown-topic")
            raise CorgiError(error.code, f"the topic {name!r}: {error.message}")
        self._shell.core.topic_updated(info)
        numbers = range(len(info.groups))
        starts = await self._offsets(info, numbers, START)
        ends = await self._offsets(info, numbers, END)
        compact = info.settings.compacted
        compacted = await self._ask_all(info, numbers, COMPACTED) if compact else ()
        return _description(info, reply.groups, starts, ends, compacted)

    async def offsets(self, name: str, at: Time | str = "latest") -> dict[int, int]:
        """Look up an offset in each partition of a topic.

        Args:
            name: The topic.
            at: "earliest", "latest", or a time. A time selects the first message that is not older, or else the end
                offset.

        Returns:
            The offset of each partition.

        Raises:
            CorgiError: "unknown-topic".
        """
        topic_name(name)
        question = {"earliest": START, "latest": END}.get(at) if isinstance(at, str) else moment(at, "at")
        if question is None:
            raise CorgiError("invalid-argument", f"at must be 'earliest', 'latest' or a time, not {at!r}")
        info = await info_of(self._shell, name)
        numbers = range(len(info.groups))
        responses = await self._ask_all(info, numbers, question)
        return {number: offset for number, (offset, _) in zip(numbers, responses, strict=True)}

    async def sizes(self, *topics: str | TopicDescription, timeout: Duration = "3s") -> dict[str, StoredSize]:
        """Measure how much topics store on disk and in the object store.

        The sum of both is the size that Kafka's DescribeLogDirs reports. A queue's results and dead letters are topics
        of their own, and delayed messages count once they are due.

        Args:
            *topics: Names, or topics from `list` or `describe`. By default, all that `list` returns.
            timeout: How long to wait for each answer.

        Returns:
            The sizes by topic name. A size is None if a partition has no majority.

        Raises:
            CorgiError: "unknown-topic".
        """
        timeout_s = seconds(timeout, "timeout")
        described = [await self._description_of(topic) for topic in topics] or await self.list()
        return await measure(self._shell, described, timeout_s)

    async def offset_totals(self, topics: Sequence[TopicDescription]) -> dict[int, tuple[int, int]]:
        """Look up the offsets of many topics, with few requests.

        Args:
            topics: Topics from `list` or `describe`.

        Returns:
            By topic id, the sums of the start offsets and of the end offsets of its partitions. A topic is left out if
            one of its partitions reports an error, for example because it was just deleted.
        """
        by_group: dict[int, _Partitions] = {}
        for topic in topics:
            for partition in topic.partitions:
                by_group.setdefault(partition.group, []).append((TopicId(topic.id), partition.partition))
        totals: dict[int, tuple[int, int]] = {}
        failed: set[int] = set()

        async def add(group: int, partitions: _Partitions) -> None:
            for at in range(0, len(partitions), OFFSETS_AT_ONCE // 2):
                some = partitions[at : at + OFFSETS_AT_ONCE // 2]
                request = ListOffsets(tuple([(*partition, side) for partition in some for side in (START, END)]))
                found = (await ask_for(self._shell, request, ListOffsetsReply, group=group)).partitions
                for (topic, _), start, end in zip(some, found[::2], found[1::2], strict=True):
                    if start[0] or end[0]:
                        failed.add(topic)
                    starts, ends = totals.get(topic, (0, 0))
                    totals[topic] = starts + start[1], ends + end[1]

        await asyncio.gather(*[add(group, partitions) for group, partitions in by_group.items()])
        return {topic: sums for topic, sums in totals.items() if topic not in failed}

    async def fetch(self, topic: str | TopicDescription, partition: int, offset: int, *, bytes_max: int = 1) -> Fetched:
        """Read committed messages of one partition with a single request. It does not wait, and affects no consumer.

        Args:
            topic: The topic's name, or its description. A description saves a lookup, and does not match a topic that
                was deleted and created again.
            partition: The partition.
            offset: The first offset to read.
            bytes_max: The size limit. The batch that contains `offset` is always read.

        Raises:
            CorgiError: "unknown-topic", "unknown-partition" or "offset-out-of-range".
        """
        target = _target(await self._description_of(topic), partition)
        between(offset, "offset", 0, OFFSET_MAX)
        between(bytes_max, "bytes_max", 1, BATCH_BYTES_MAX)
        return Fetched(*await fetch(self._shell, target, offset, committed=True, bytes_max=bytes_max, wait_ms=0))

    async def read(self, topic: str | TopicDescription, places: Iterable[tuple[int, int]]) -> _Messages:
        """Read particular messages, each batch once.

        Args:
            topic: As for `fetch`.
            places: The partition and offset of each message.

        Returns:
            The messages in the order of `places`, without those that are deleted or not committed.

        Raises:
            CorgiError: "unknown-topic" or "unknown-partition".
        """
        return await self._read(topic, places)

    async def _read(
        self,
        topic: str | TopicDescription,
        places: Iterable[tuple[int, int]],
        load: Load | None = None,
        value_bytes_max: int | None = None,
    ) -> _Messages:
        target_of = partial(_target, await self._description_of(topic))
        checked = [(partition, between(offset, "offset", 0, OFFSET_MAX)) for partition, offset in places]
        found = await fetch_each(
            self._shell, target_of, checked, bytes_max=READ_BYTES, wait_ms=0, load=load, value_bytes_max=value_bytes_max
        )
        return [message for message in found.values() if message is not None]

    @write_call
    async def alter(
        self, name: str, *, partitions: int = 0, timeout: Duration = "10s", **config: Unpack[TopicSettings]
    ) -> TopicDescription:
        """Add partitions to a topic or change its settings.

        Args:
            name: The topic.
            partitions: The new partition count, which cannot shrink. 0 keeps the current count. A compacted or
                colocated topic cannot grow once it has messages.
            timeout: How long to wait for the cluster.
            **config: The settings to change, as in ``create``. None restores a default.

        Returns:
            The altered topic.

        Raises:
            CorgiError: "unknown-topic" or "invalid-argument".
        """
        topic_name(name)
        timeout_s = seconds(timeout, "timeout")
        _check_partitions(partitions, 0)
        message = AlterTopic(name, partitions, _config_text(config), int(timeout_s * 1000))
        try:
            topic = self._described(await self._administer(message, timeout_s))
        except _RepeatedError as repeated:
            raise repeated.error from None
        warn_of_unused_settings(name, topic.config, message.config)
        return topic

    @write_call
    async def delete(self, name: str, *, timeout: Duration = "10s") -> None:
        """Delete a topic and all its messages. The results and batches of its jobs are deleted with it.

        Args:
            name: The topic's name.
            timeout: How long to wait for the deletion.

        Raises:
            CorgiError: "unknown-topic".
        """
        topic_name(name)
        timeout_s = seconds(timeout, "timeout")
        companions = await read_before_write(self._shell, self._companions_of(name), timeout_s)
        names = (*companions, name)  # the right to delete a companion ends with its topic
        for at, one in enumerate(names):
            await self._delete(one, timeout_s, names[at + 1 :])

    async def _companions_of(self, name: str) -> Sequence[str]:
        infos = (await self._metadata((name,))).topics
        parts = [part for info in infos if not info.error for part in parts_of_topic(name, info.config)]
        names = tuple([part.name for part in parts if TREATMENTS[part.role].deletion == "with owner"])
        if not names:
            return ()
        infos = (await self._metadata(names)).topics
        return [info.name for info in infos if not info.error and source_of(info.name, info.config)]

    async def _delete(self, name: str, timeout_s: float, followed_by: tuple[str, ...] = ()) -> None:
        try:
            await self._administer(DeleteTopic(name, int(timeout_s * 1000), followed_by=followed_by), timeout_s)
        except _RepeatedError as repeated:
            if repeated.error.code != "unknown-topic":
                raise repeated.error from None
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            raise CorgiError(error.code, error.message, hint="list the topics: corgi topic list") from None

    @write_call
    async def free_dedup_id(
        self, name: str, dedup_id: str, *, key: str | bytes | None = None, partition: int | None = None
    ) -> bool:
        """End the window of a deduplication ID, so that the next publish with it is stored.

        Call it before you replace a cancelled or purged job. The earlier message is not changed.

        Args:
            name: The topic.
            dedup_id: The ID.
            key: The key with which it was published, if any. An ID applies to one key.
            partition: The partition with which it was published, if any.

        Returns:
            Whether the ID was in use.

        Raises:
            CorgiError: "unknown-topic", or "invalid-argument" without a key if the topic's messages need one.
        """
        id_, message_key = short_id(dedup_id, "dedup_id", DEDUP_ID_BYTES_MAX), as_bytes(key, "key")
        route = await route_of(self._shell, topic_name(name))
        if key is None and route.needs_key:
            text = f"the messages of {name!r} have keys, and a deduplication ID applies to one key"
            hint = f"give the key with which the ID {dedup_id!r} was published"
            raise CorgiError("invalid-argument", text, hint=hint)
        return await free_id(self._shell, route, partition_of_id(route, id_, message_key, partition), id_, message_key)

    @write_call
    async def trim(self, name: str, before: Mapping[int, int] | str, *, timeout: Duration = "10s") -> dict[int, int]:
        """Permanently delete the records before an offset.

        Args:
            name: The topic.
            before: {partition: offset}, or "latest" for all current records. An offset below the log start has no
                effect.
            timeout: How long to wait for the cluster.

        Returns:
            The new start offset of each partition.

        Raises:
            CorgiError: "unknown-topic", "unknown-partition", or "offset-out-of-range" for an offset past the end.
        """
        topic_name(name)
        timeout_s = seconds(timeout, "timeout")
        if before != "latest" and not isinstance(before, Mapping):
            raise CorgiError(
                "invalid-argument", f"before must be 'latest' or a mapping of partitions to offsets, not {before!r}"
            )
        info = await read_before_write(self._shell, info_of(self._shell, name), timeout_s)
        wanted = dict.fromkeys(range(len(info.groups)), END) if isinstance(before, str) else dict(before)
        by_group: dict[int, TrimEntries] = {}
        for partition, offset in wanted.items():
            if type(partition) is not int or not 0 <= partition < len(info.groups):
                raise CorgiError("unknown-partition", f"{name!r} has no partition {partition!r}")
            if type(offset) is not int or (offset < 0 and not isinstance(before, str)):
                raise CorgiError("invalid-argument", f"an offset must be 0 or more, not {offset!r}")
            by_group.setdefault(info.groups[partition], []).append((info.topic, partition, offset))
        if len(wanted) > 1 and not isinstance(before, str):
            await read_before_write(self._shell, self._check_not_past_end(info, wanted), timeout_s)
        asked = [
            self._trim_some(places[at : at + OFFSETS_AT_ONCE], group, timeout_s)
            for group, places in by_group.items()
            for at in range(0, len(places), OFFSETS_AT_ONCE)
        ]
        found: dict[int, int] = {}
        for part in await gather_writes(asked):
            found.update(part)
        return dict(sorted(found.items()))

    async def _check_not_past_end(self, info: TopicInfo, offsets: Mapping[int, int]) -> None:
        """Refuse a whole trim, of which the nodes would refuse only single partitions."""
        ends = await self._offsets(info, list(offsets), END)
        for (partition, offset), end in zip(offsets.items(), ends, strict=True):
            if offset > end:
                text = f"partition {partition} of {info.name!r} ends at {end}, before offset {offset}"
                raise CorgiError("offset-out-of-range", text)

    async def nodes(self) -> Sequence[NodeDescription]:
        """Return the nodes of the cluster, sorted by id."""
        reply = await self._metadata(())
        links = self._shell.core.routing.links
        nodes = [NodeDescription(n.node, n.host, n.port, n.label, n.node in links) for n in reply.nodes]
        return sorted(nodes, key=lambda node: node.node)

    # Requests

    async def _description_of(self, topic: str | TopicDescription) -> TopicDescription:
        if isinstance(topic, TopicDescription):
            return topic
        return _description(await info_of(self._shell, topic_name(topic)), ())

    async def _metadata(self, names: tuple[str, ...] | None, *, confirm: bool = False) -> MetadataReply:
        reply = await ask_for(self._shell, Metadata(names, confirm=confirm), MetadataReply)
        routing = self._shell.core.routing
        routing.level = max(routing.level, reply.level)
        if routing.incarnation is None:  # the client has connected before the cluster was founded
            routing.learn_incarnation(reply.incarnation)
        return reply

    async def _administer(self, message: WireMessage, timeout_s: float) -> TopicReply:
        """Send an admin request. Raises _RepeatedError for a rejection that an earlier attempt may have caused."""
        answer, asked = await ask(self._shell, message, judge=_retryable_only, timeout_s=timeout_s)
        if not isinstance(answer, TopicReply):
            raise CorgiError("malformed-frame", "unexpected response to a topic request")
        if answer.error:
            error = error_from_number(answer.error, answer.message)
            raise _RepeatedError(error) if asked.repeated else error
        return answer

    def _described(self, reply: TopicReply) -> TopicDescription:
        if reply.topic is None:
            raise CorgiError("malformed-frame", "the response contains no topic")
        self._shell.core.topic_updated(reply.topic)
        routing = self._shell.core.routing
        groups = [
            GroupInfo(leader, term, replicas)
            for leader, term, replicas in zip(routing.leaders, routing.terms, routing.replicas, strict=True)
        ]
        return _description(reply.topic, groups)

    async def _offsets(self, info: TopicInfo, partitions: Sequence[int], question: int) -> Numbers:
        return [offset for offset, _ in await self._ask_all(info, partitions, question)]

    async def _ask_all(self, info: TopicInfo, partitions: Sequence[int], question: int) -> Sequence[OffsetResult]:
        """Look up offsets with separate requests per Paxos group, so that each goes to its leader."""
        by_group: dict[int, Numbers] = {}
        for partition in partitions:
            by_group.setdefault(info.groups[partition], []).append(partition)
        found: dict[int, OffsetResult] = {}
        asked = [
            self._ask_offsets(info, group, numbers[at : at + OFFSETS_AT_ONCE], question)
            for group, numbers in by_group.items()
            for at in range(0, len(numbers), OFFSETS_AT_ONCE)
        ]
        for part in await asyncio.gather(*asked):
            found.update(part)
        return [found[partition] for partition in partitions]

    async def _trim_some(self, places: TrimEntries, group: int, timeout_s: float) -> dict[int, int]:
        message = DeleteRecords(tuple(places), int(timeout_s * 1000))
        answer, _ = await ask(self._shell, message, group=group, judge=_retryable_part, timeout_s=timeout_s)
        if not isinstance(answer, DeleteRecordsReply) or len(answer.partitions) != len(places):
            raise CorgiError("malformed-frame", "unexpected response to DeleteRecords")
        found: dict[int, int] = {}
        for (_, partition, _), (error, start) in zip(places, answer.partitions, strict=True):
            if error:
                failure = error_from_number(error)
                raise CorgiError(failure.code, f"partition {partition}: {failure.message}")
            found[partition] = start
        return found

    async def _ask_offsets(
        self, info: TopicInfo, group: int, numbers: Numbers, question: int
    ) -> dict[int, OffsetResult]:
        message = ListOffsets(tuple([(info.topic, number, question) for number in numbers]))
        answer, _ = await ask(self._shell, message, group=group, judge=_offsets_error)
        if not isinstance(answer, ListOffsetsReply) or len(answer.partitions) != len(numbers):
            raise CorgiError("malformed-frame", "unexpected response to ListOffsets")
        return {number: entry[1:] for number, entry in zip(numbers, answer.partitions, strict=True)}


class _RepeatedError(Exception):
    """The rejection of a request that was sent more than once."""

    def __init__(self, error: CorgiError) -> None:
        super().__init__(error)
        self.error = error


def _retryable_only(answer: WireMessage) -> CorgiError | None:
    if isinstance(answer, TopicReply) and answer.error:
        error = error_from_number(answer.error, answer.message)
        return error if error.retryable else None
    return None


def _retryable_part(answer: WireMessage) -> CorgiError | None:
    if isinstance(answer, DeleteRecordsReply):
        for number, _ in answer.partitions:
            if number and error_from_number(number).retryable:
                return error_from_number(number)
    return None


def _offsets_error(answer: WireMessage) -> CorgiError | None:
    if isinstance(answer, ListOffsetsReply):
        for number, _, _ in answer.partitions:
            if number:
                return error_from_number(number)
    return None


def history_of(topics: Topics) -> str:
    """Return the id of the cluster's history, as of the last ``describe``. Pass `mq.topics`."""
    return topics._shell.core.routing.history


async def read_previews(topics: Topics, topic: str | TopicDescription, places: Sequence[tuple[int, int]]) -> _Messages:
    """Like `mq.topics.read`, but cut the values so that all fit into a page. Pass `mq.topics`."""
    return await topics._read(topic, places, value_bytes_max=PAGE_BYTES // max(len(places), 1))


def _target(topic: TopicDescription, partition: int) -> FetchTarget:
    if between(partition, "partition", 0, OFFSET_MAX) >= len(topic.partitions):
        text = f"{topic.name} has partitions 0 to {len(topic.partitions) - 1}, not {partition}"
        raise CorgiError("unknown-partition", text)
    return FetchTarget(topic.name, TopicId(topic.id), partition, topic.partitions[partition].group)


def _check_partitions(partitions: int, least: int) -> None:
    if type(partitions) is not int or partitions < least:
        raise CorgiError("invalid-argument", f"partitions must be {least} or more, not {partitions!r}")


def _config_text(config: Mapping[str, object]) -> dict[str, str | None]:
    """Convert settings to their wire form, text. Raises "invalid-argument" for an unsupported type."""
    groups = config.get("cleanup_groups")
    if isinstance(groups, Sequence) and not isinstance(groups, str | bytes):
        config = {**config, "cleanup_groups": _group_list([group_name(name, "a cleanup group") for name in groups])}
    for key, value in config.items():
        if value is not None and not isinstance(value, str | int | float):
            raise CorgiError("invalid-argument", f"{key} must be text, a number or None, not {value!r}")
    return {key: None if value is None else setting_text(key, value) for key, value in config.items()}


def _group_list(names: Sequence[str]) -> str:
    """Join consumer group names with commas, or as a JSON array if a name would be ambiguous that way."""
    plain = all(name == name.strip() and "," not in name and not name.startswith("[") for name in names)
    return ",".join(names) if plain else json.dumps(names)


def _description(
    info: TopicInfo,
    groups: Sequence[GroupInfo],
    starts: Sequence[int] = (),
    ends: Sequence[int] = (),
    compacted: Sequence[OffsetResult] = (),
) -> TopicDescription:
    partitions = tuple(
        [
            PartitionDescription(
                number,
                group,
                groups[group].leader if group < len(groups) else 0,
                groups[group].replicas if group < len(groups) else (),
                starts[number] if starts else -1,
                ends[number] if ends else -1,
                compacted[number][0] if compacted else -1,
                compacted[number][1] / 1000 if compacted and compacted[number][1] >= 0 else -1.0,
            )
            for number, group in enumerate(info.groups)
        ]
    )
    return TopicDescription(info.name, info.topic, partitions, info.config)


def _refusal(text: str, hint: str) -> CorgiError:
    """Return the error for an existing topic that differs, which no attempt of this call can have created."""
    rule_out_effect()
    return CorgiError("topic-exists", text, hint=hint)
