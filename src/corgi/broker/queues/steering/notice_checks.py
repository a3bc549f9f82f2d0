"""Checking whether the end notices of a queue reach a worker. Clients warn about a cancellation if they do not."""

from collections.abc import Callable, Container

from corgi.base.auth.access import Operation
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import GroupId
from corgi.base.jobs.end_notices import SOURCE_LABEL
from corgi.base.ports import ClientSession
from corgi.base.topics.part_names import default_ended_topic
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.service.end_notices import notice_topic_of
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.metadata.topics import Topic
from corgi.wire.steering_messages import CheckNotices, CheckNoticesReply


class NoticeChecks(Service):
    """``disk_full`` returns the Paxos groups without disk space."""

    def __init__(self, host: ServiceHost, disk_full: Callable[[], Container[GroupId]]) -> None:
        self._host = host
        self._disk_full = disk_full

    @handles(CheckNotices, permission=on_topic(Operation.DESCRIBE))
    async def check(self, client: ClientSession, message: CheckNotices) -> CheckNoticesReply:
        source = self._host.meta.topics.by_id.get(message.topic)
        if source is None:
            raise CorgiError("unknown-topic")
        if message.group not in source.settings.settling_groups:
            return CheckNoticesReply(OK, "", _without_cleanup(source, message.group))
        target = notice_topic_of(self._host.meta, message.topic)
        if target is None:
            return CheckNoticesReply(OK, "", self._without_target(source))
        home = self._host.groups[target.group_of(0)]
        if target.settings.is_following:
            return CheckNoticesReply(OK, "", f"{target.name} is a mirror's copy and takes no end notices; promote it")
        if not (home.is_serving and home.replica.leading):
            return CheckNoticesReply(OK, ask_group=int(home.id))
        if home.id in self._disk_full():
            return CheckNoticesReply(OK, "", "the disks are too full for end notices; free some space first")
        sets = home.machine.settled.by_partition.get((target.topic, 0), {})
        if any(settled.workers for settled in sets.values()):
            return CheckNoticesReply(OK)
        remedy = "the results follow once a worker runs, with the right to consume it"
        return CheckNoticesReply(OK, "", f"no worker reads {target.name}; {remedy}")

    def _without_target(self, source: Topic) -> str:
        meta = self._host.meta
        name = source.settings.ended_topic or default_ended_topic(source.name)
        if not source.settings.ended_topic and meta.topics.get(name) is not None:
            remedy = f"run: corgi topic alter {name} --config {SOURCE_LABEL}={source.name}"
        else:
            remedy = f"start a worker that may publish to and consume {name}"
        return f"{source.name} has no end notices; for later tasks, {remedy}"


def _without_cleanup(source: Topic, group: str) -> str:
    groups = ",".join([*source.settings.settling_groups, group])
    remedy = f"run: corgi topic alter {source.name} --config cleanup=settled --config cleanup_groups={groups}"
    return f"{source.name} has no end notices for the consumer group {group}; if its workers use that group, {remedy}"
