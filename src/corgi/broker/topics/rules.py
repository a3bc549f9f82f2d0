"""The permissions, filters and audit entries of the requests about topics."""

from collections.abc import Sequence

from msgspec.structs import replace

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.base.cluster.command import Buffer
from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ids import META, SYSTEM_TOPIC_NAMES, TopicId
from corgi.base.jobs.end_notices import SOURCE_LABEL
from corgi.base.topics.filters import filter_labels
from corgi.base.topics.part_names import GROUP_LABEL
from corgi.broker.access.check import Check, Filtered, Narrowed
from corgi.broker.access.entries import DETAIL_CHARACTERS_MAX, Entry, NameOf, detail, positions
from corgi.wire import messages as m

_DENIED = BY_CODE["permission-denied"].number
_NODES_CHANGED = SYSTEM_TOPIC_NAMES[META]


def may_describe(check: Check, message: m.Metadata, _: memoryview) -> Narrowed | None:
    """Answer for a forbidden name without looking it up, so that neither content nor timing shows if it exists."""
    names = message.topics or ()
    hidden = set()
    for name in names:
        try:
            if not (check.is_system(name) and check.sees_topic(name)):
                check.topic(Operation.DESCRIBE, name)
        except CorgiError as error:
            if error.retryable:
                raise
            hidden.add(name)
    if not hidden:
        return None

    def restore(reply: m.MetadataReply, _: Sequence[Buffer]) -> Filtered:
        by_name = {info.name: info for info in reply.topics}
        infos = [by_name.get(name) or m.TopicInfo(name, TopicId(0), (), {}, _DENIED, open=False) for name in names]
        return replace(reply, topics=tuple(infos)), ()

    return Narrowed(replace(message, topics=tuple([name for name in names if name not in hidden])), None, restore)


def may_create(check: Check, message: m.CreateTopic, _: memoryview) -> None:
    """Let a program that creates its topics with ``exist_ok`` run without Create, once they exist."""
    caller = check.caller
    name = message.name
    check.authority.letters.learn(name, message.config.get(GROUP_LABEL))
    if not caller.has(Operation.CREATE, Kind.CLUSTER, CLUSTER_NAME):
        granted = caller.has(Operation.CREATE, Kind.TOPIC, name)
        if not granted and name in check.topics.by_name and caller.has(Operation.DESCRIBE, Kind.TOPIC, name):
            raise CorgiError("topic-exists", f"the topic {name!r} already exists")
        if not granted and _is_for_letters(check, message):
            check.letter_topic(name, reserve=True)
        else:
            check.topic(Operation.CREATE, name)
    if message.colocate_with:
        check.topic(Operation.DESCRIBE, message.colocate_with)
    _check_redrive(check, message)


def may_alter(check: Check, message: m.AlterTopic, _: memoryview) -> None:
    check.authority.letters.learn(message.name, message.config.get(GROUP_LABEL))
    if _is_for_letters(check, message):
        return
    changes_settings = message.config or message.kafka_texts
    if message.partitions or not changes_settings:
        check.topic(Operation.ALTER, message.name)
    if changes_settings:
        check.topic(Operation.ALTER_CONFIGS, message.name)
    topic = check.topics.get(message.name)
    if topic is None or not topic.settings.is_following:  # a copy gets the filters of its source
        for group in filter_labels(message.config):
            check.group(Operation.READ, group)
            check.topic(Operation.READ, message.name)
    _check_redrive(check, message)


def may_delete(check: Check, message: m.DeleteTopic, _: memoryview) -> None:
    for name in (message.name, *message.followed_by):
        check.topic(Operation.DELETE, name)


def visible_topics(check: Check, reply: m.MetadataReply) -> m.MetadataReply:
    return replace(reply, topics=tuple([info for info in reply.topics if check.sees_topic(info.name)]))


def visible_changes(check: Check, push: m.TopicsChanged) -> m.TopicsChanged | None:
    names = tuple([name for name in push.names if name == _NODES_CHANGED or check.sees_topic(name)])
    return m.TopicsChanged(names) if names else None


def audit_create(request: m.CreateTopic, _: NameOf) -> Entry:
    return "create-topic", request.name, _topic_detail(request, request.colocate_with)


def audit_alter(request: m.AlterTopic, _: NameOf) -> Entry:
    return "alter-topic", request.name, _topic_detail(request, "")


def audit_delete(request: m.DeleteTopic, _: NameOf) -> Entry:
    return "delete-topic", request.name, ""


def audit_delete_records(request: m.DeleteRecords, name_of: NameOf) -> Entry:
    names = ", ".join(dict.fromkeys([name_of(topic) for topic, _, _ in request.partitions]))
    return "delete-records", names[:DETAIL_CHARACTERS_MAX], positions(request.partitions, name_of)


def _check_redrive(check: Check, message: m.CreateTopic | m.AlterTopic) -> None:
    """The broker writes to a ``redrive_topic`` and an ``ended_topic`` on behalf of the user who has set it."""
    for target in filter(None, map(message.config.get, ("redrive_topic", "ended_topic"))):
        check.topic(Operation.WRITE, target)
        if (topic := check.topics.get(target)) is not None and check.caller.writes_batches(topic):
            check.topic_id(Operation.WRITE, topic.topic)  # the broker would add batches without checking them
    if source := message.config.get(SOURCE_LABEL):
        _check_notices_of(check, message.name, source)


def _check_notices_of(check: Check, name: str, source: str) -> None:
    """Only a user who could copy the jobs of ``source``, or could set its ``ended_topic``, may request its notices."""
    check.topic(Operation.WRITE, name)
    if not check.caller.has(Operation.ALTER_CONFIGS, Kind.TOPIC, source):
        check.topic(Operation.READ, source)


def _is_for_letters(check: Check, message: m.CreateTopic | m.AlterTopic) -> bool:
    """Return whether a consumer makes the request in order to store a failed message."""
    consumer = check.caller.consumer_of(message.name)
    if consumer is None or not check.caller.has(Operation.WRITE, Kind.TOPIC, message.name):
        return False
    return check.authority.letters.is_usual(message, consumer)


def _topic_detail(request: m.CreateTopic | m.AlterTopic, colocate_with: str) -> str:
    settings = {
        name: "default" if value is None else value for name, value in (request.config or request.kafka_texts).items()
    }
    shape = detail(partitions=request.partitions or None, colocate_with=colocate_with or None)
    return ", ".join(filter(None, (shape, detail(**settings))))
