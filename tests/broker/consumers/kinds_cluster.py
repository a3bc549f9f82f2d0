"""A cluster with one consumer group, which members of every protocol can join."""

from corgi.base.errors import BY_NUMBER
from corgi.broker.consumers.classic.member import Join
from corgi.broker.consumers.consumer_members import ConsumerHeartbeat
from corgi.broker.consumers.protocol import encode_subscription
from corgi.broker.consumers.queries import NAMES, NamesOf
from corgi.broker.consumers.share_groups import ShareHeartbeat
from corgi.broker.kafka.apis import list_groups
from corgi.broker.service.group_settings import settings_of
from corgi.broker.service.tasks import NoClient
from corgi.wire import group_messages as g
from fake_connection import Connection
from memory_cluster import Cluster

GROUP = "mail"
OWNERS = ("native", "consumer", "classic")  # the kinds that own partitions
LISTED_AS = {"native": "consumer", "consumer": "consumer", "classic": "classic", "share": "share"}
SETTINGS = {"share.delivery.count.limit": "7", "share.auto.offset.reset": "earliest"}
REFUSED = "inconsistent-protocol"


class KindsCluster(Cluster):
    """At most one member of each kind, whose client id is that kind. Calls return an error code or ""."""

    def __init__(self, nodes=1):
        super().__init__(nodes, groups=1)
        self.run(0.5)
        self.raise_level()
        self.orders = self.create_topic("orders")
        self.create_topic("refunds")
        self.classic_id = ""

    @property
    def services(self):
        return self.nodes[self.leader()].services

    def finish(self, coroutine):
        finished = []
        self.nodes[self.leader()].driver.start(coroutine).when_done(finished.append)
        for _ in range(100):
            self.run(0.1, 0.02)
            if finished:
                break
        return finished[0]

    def code(self, coroutine):
        future = self.finish(coroutine)
        if future.error:
            return future.error.code
        error = getattr(future.result(), "error", 0)
        return BY_NUMBER[error].code if error else ""

    def join(self, kind, *topics):
        return self.code(getattr(self, f"_{kind}")(topics, 0))

    def leave(self, kind):
        assert self.code(getattr(self, f"_{kind}")((), -1)) == ""

    def _native(self, topics, epoch):
        return self._send(g.GroupHeartbeat(GROUP, "n", 0, topics, client="native", session_ms=60_000, leave=epoch < 0))

    def _send(self, heartbeat):
        return self.services.coordinator.heartbeat(Connection(), heartbeat)

    def _consumer(self, topics, epoch):
        request = ConsumerHeartbeat("c", epoch, None, 1_000, topics, (), "consumer", "host")
        return self.services.consumer_members.heartbeat(Connection(), GROUP, request, self._send)

    def _share(self, topics, epoch):
        request = ShareHeartbeat("s", epoch, topics, "share", "host")
        return self.services.share_groups.heartbeat(Connection(), GROUP, request)

    async def _classic(self, topics, epoch):
        classic = self.services.classic
        if epoch < 0:
            return await classic.leave(Connection(), GROUP, [(self.classic_id, "")])
        protocols = (("range", encode_subscription(topics)),)
        request = Join(self.classic_id, "", "classic", "host", 60_000, 60_000, "consumer", protocols, takes_ids=False)
        joined = await classic.join(Connection(), GROUP, request)
        self.classic_id = joined.member
        return joined

    def configure(self, settings):
        return self.code(self.services.group_configs.configure(GROUP, settings))

    def delete(self):
        return self.code(self.services.groups.deletions.delete(GROUP, 5))

    def records(self):
        return self.nodes[self.leader()].groups[0].machine.consumer_groups.by_name

    def check_settings(self):
        configs = self.services.group_configs
        assert self.finish(configs.describe(None, [GROUP])).result() == (0, {GROUP: SETTINGS})
        assert configs.share_settings(GROUP) == settings_of(SETTINGS)

    def check_members(self, *kinds):
        described = self.call(g.DescribeGroup(GROUP))
        assert sorted(member.client for member in described.members) == sorted(kinds)
        assert described.state != "empty"
        assert [(one.name, one.members) for one in self.call(g.ListGroups()).groups] == [(GROUP, len(kinds))]
        names = self.finish(self.services.queries.query_all(None, NAMES, NamesOf(1), 5)).result()
        listed = {}
        for entry in list_groups._coordinated(self.nodes[self.leader()], names):
            list_groups._add(listed, entry)
        assert listed[GROUP].state != "Empty"
        assert listed[GROUP].type == next((LISTED_AS[kind] for kind in kinds if kind in OWNERS), "share")

    def check_calls(self, *kinds):
        """Make each administrative call while exactly these kinds are members."""
        assert self.delete() == "group-not-empty"
        share_reset = self.code(self.services.share_offsets.reset(GROUP, self.orders, 0, 0))
        assert share_reset == ("group-not-empty" if "share" in kinds else "")
        reset = self.code(self.services.groups.resets.reset(NoClient(), GROUP, [(self.orders, 0, 0)], 5))
        assert reset == ("group-not-empty" if "classic" in kinds else "")
        self.check_settings()
        assert self.configure(dict.fromkeys(SETTINGS)) == ""
        assert self.services.group_configs.share_settings(GROUP) == settings_of({})
        assert self.configure(SETTINGS) == ""
        self.check_settings()
        self.check_members(*kinds)
