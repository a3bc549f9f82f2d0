"""The client core: links, leaders, topics and requests, with nodes that join, leave, misreport or go silent."""

from types import SimpleNamespace
from typing import Any

import pytest
from tests.client.model_cluster import NOTHING, ModelCluster, ModelLink

from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ids import NodeId, Offset
from corgi.client.core.hedge import ResponseTimes
from corgi.client.core.links import Address
from corgi.client.core.options import ClientOptions
from corgi.client.core.requests import PendingRequest
from corgi.client.core.routing import NO_NODE, Routing
from corgi.wire import messages as m
from corgi.wire.dedup_messages import PublishOnce
from corgi.wire.delay_messages import PublishLater
from corgi.wire.transaction_messages import Prepare


def greeting(node: int, cluster: str = "c" * 32) -> m.HelloReply:
    return m.HelloReply(1, cluster, NodeId(node), 2**26)


# Links


def test_client_dials_the_seeds_and_then_the_advertised_nodes() -> None:
    cluster = ModelCluster(connect=False)
    assert {address.port for address in cluster.dials} == {1, 2}
    cluster.dials.clear()
    cluster.connect(1)
    assert [address.port for address in cluster.dials] == [3]
    assert cluster.client.ready


def test_client_follows_membership_despite_a_lagging_node() -> None:
    cluster = ModelCluster()

    def tell(version: int, *nodes: int) -> None:
        host = cluster.client.routing.addresses[NodeId(1)].host
        infos = tuple(m.NodeInfo(NodeId(node), host, node, True, "") for node in nodes)
        reply = m.MetadataReply("c" * 32, NodeId(1), infos, (), (), 0, version)
        link: Any = SimpleNamespace(request=lambda _message, _payload, done: done(reply, NOTHING))
        cluster.client.pushed(link, m.TopicsChanged(("__meta",)), NOTHING)

    cluster.dials.clear()
    tell(5, 1, 2, 4)
    tell(4, 1, 2, 3)
    cluster.cut(3)
    cluster.clock.time += 2.0
    cluster.client.advance()
    assert [address.port for address in cluster.dials] == [4]


def test_node_has_one_link_under_any_address() -> None:
    cluster = ModelCluster(connect=False)
    cluster.connect(1)
    again = ModelLink(cluster, 1)
    cluster.client.link_up(again, greeting(1), Address("alias", 1))
    assert cluster.cut_later == [again]
    assert cluster.client.routing.links[NodeId(1)] is cluster.links[1]


def test_a_lost_node_is_dialled_again_with_growing_pauses() -> None:
    cluster = ModelCluster()
    cluster.cut(1)
    pauses = []
    before = cluster.clock.time
    for _ in range(6):
        while not cluster.dials:
            due = cluster.client.next_deadline()
            assert due is not None
            cluster.clock.time = max(due, cluster.clock.time)
            cluster.client.advance()
            cluster.settle()
        assert cluster.dials.pop() == cluster.address(1)
        pauses.append(cluster.clock.time - before)
        before = cluster.clock.time
        cluster.client.dial_failed(cluster.address(1), CorgiError("unreachable"))
    assert pauses[0] < 0.1
    assert pauses[-1] > 0.5
    assert max(pauses) <= 2.0


def test_node_of_another_cluster_is_not_used() -> None:
    cluster = ModelCluster(connect=False)
    cluster.connect(1)
    stranger = ModelLink(cluster, 2)
    cluster.client.link_up(stranger, greeting(2, "d" * 32), cluster.address(2))
    assert cluster.cut_later == [stranger]
    assert NodeId(2) not in cluster.client.routing.links


@pytest.mark.parametrize("number", [1, 2])
def test_seeds_of_different_clusters_are_distinguished_despite_equal_node_ids(number: int) -> None:
    cluster = ModelCluster(connect=False)
    told: list[bool] = []
    cluster.client.when_seeds_answered(lambda: told.append(True))
    cluster.connect(1)
    assert not told
    assert cluster.client.disagreement is None
    cluster.client.link_up(ModelLink(cluster, number), greeting(number, "d" * 32), cluster.address(2))
    assert told
    error = cluster.client.disagreement
    assert error is not None
    assert error.code == "wrong-cluster"
    for part in (str(cluster.address(1)), "c" * 32, str(cluster.address(2)), "d" * 32):
        assert part in error.message
    assert cluster.client.connect_failed
    assert cluster.client.unreachable() is error


def test_client_never_switches_clusters() -> None:
    cluster = ModelCluster(connect=False)
    cluster.connect(1)
    cluster.connect(2)
    for node in (1, 2):
        cluster.cut(node)
    stranger = ModelLink(cluster, 1)
    cluster.client.link_up(stranger, greeting(1, "d" * 32), cluster.address(1))
    assert cluster.cut_later == [stranger]
    assert not cluster.client.ready
    assert cluster.client.routing.cluster == "c" * 32


def test_permanent_error_is_reported_when_no_node_is_reachable() -> None:
    cluster = ModelCluster(connect=False, options=ClientOptions(cluster="d" * 32))
    cluster.client.dial_failed(cluster.address(2), CorgiError("unreachable", "refused"))
    assert cluster.client.unreachable().code == "unreachable"
    cluster.client.link_up(ModelLink(cluster, 1), greeting(1), cluster.address(1))
    assert cluster.client.unreachable().code == "wrong-cluster"


@pytest.mark.parametrize("has_greeted", [False, True])
def test_client_waits_for_a_node_that_is_shutting_down(has_greeted: bool) -> None:
    cluster = ModelCluster(connect=False)
    client = cluster.client
    farewell = CorgiError("closed", "the node is shutting down")
    client.dial_failed(cluster.address(2), CorgiError("unreachable", "refused"))
    if has_greeted:
        link = ModelLink(cluster, 1)
        client.link_up(link, greeting(1), cluster.address(1))
        client.link_lost(link, farewell)
    else:
        client.dial_failed(cluster.address(1), farewell)
    assert not client.connect_failed
    assert client.unreachable().code == "unreachable"
    assert farewell.message in client.unreachable().message


def test_impatient_client_fails_once_every_address_is_refused() -> None:
    patient = ModelCluster(connect=False)
    cluster = ModelCluster(connect=False, options=ClientOptions(patient=False))
    for client in (patient.client, cluster.client):
        for node in (1, 2):
            assert not client.connect_failed
            client.dial_failed(cluster.address(node), CorgiError("unreachable", "refused"))
    assert cluster.client.connect_failed
    assert not patient.client.connect_failed


@pytest.mark.parametrize(("awaited", "closed_s"), [(True, 4.0), (False, 33.0)], ids=["awaited", "unused"])
def test_silent_link_is_pinged_and_then_closed(awaited: bool, closed_s: float) -> None:
    cluster = ModelCluster(options=ClientOptions(ping_s=1.0, silence_s=4.0))
    quiet = cluster.links[1]
    if awaited:
        quiet.request(m.Status(), (), lambda *_: None)
    begun = cluster.clock.time
    while not cluster.cut_later and cluster.clock.time < begun + closed_s + 2:
        cluster.clock.time += 0.1
        for node in (2, 3):
            cluster.links[node].heard = cluster.clock.time
        cluster.client.advance()
        cluster.client.flush()
    assert cluster.cut_later == [quiet]
    assert closed_s - 0.1 <= cluster.clock.time - begun <= closed_s + 0.5
    pings = [request for request in cluster.others if isinstance(request.message, m.Ping)]
    assert [ping.link.node for ping in pings] == [1]


def test_a_link_that_answers_is_kept() -> None:
    cluster = ModelCluster(options=ClientOptions(ping_s=1.0, silence_s=4.0))
    cluster.pass_time(30.0)
    assert cluster.cut_later == []


def test_local_stall_does_not_count_as_node_silence() -> None:
    cluster = ModelCluster(options=ClientOptions(ping_s=1.0, silence_s=4.0))
    for _ in range(5):
        cluster.clock.time += 60.0  # the process was suspended or busy
        cluster.client.advance()
        cluster.client.flush()
    assert cluster.cut_later == []


# Routing


def test_highest_term_wins_from_any_source() -> None:
    routing = Routing()
    routing.learn(ModelCluster(connect=False).metadata(()))
    assert routing.leader_changed(0, NodeId(2), 5)
    assert not routing.leader_changed(0, NodeId(3), 4)
    assert not routing.leader_changed(0, NodeId(3), 5)
    assert routing.leaders[0] == 2
    assert not routing.leader_changed(99, NodeId(3), 9)
    assert routing.leader_changed(0, NO_NODE, 6)
    assert routing.leader_changed(0, NodeId(1), 6)  # the same term, now with a known leader


def test_without_the_leader_the_next_in_takeover_order_is_asked() -> None:
    cluster = ModelCluster()
    routing = cluster.client.routing
    assert routing.preferred(2) == 3
    cluster.cut(3)
    assert routing.preferred(2) == 1
    cluster.cut(1)
    assert routing.preferred(2) == 2
    cluster.cut(2)
    assert routing.preferred(2) == NO_NODE


def test_missing_quorum_is_reported_on_timeout() -> None:
    cluster = ModelCluster()
    routing = cluster.client.routing
    cluster.cut(3)
    assert routing.no_majority(2, "") is None
    cluster.cut(1)
    alone = routing.no_majority(2, "it may be stored")
    assert alone is not None
    assert (alone.code, alone.message) == ("no-quorum", "only 1 of 3 nodes can be reached; it may be stored")
    cluster.cut(2)
    assert routing.no_majority(2, "") is None  # this case is reported as "unreachable"


def test_a_suspected_node_is_asked_only_when_there_is_no_other() -> None:
    cluster = ModelCluster()
    routing = cluster.client.routing
    now = cluster.clock.time
    routing.suspected[NodeId(1)] = now
    assert routing.preferred(0) == 2
    routing.suspected |= {NodeId(2): now, NodeId(3): now}
    assert routing.preferred(0) == 1


def test_suspicion_ends_with_any_frame() -> None:
    """Any traffic clears the suspicion, not only a response to a request.

    A suspected node that leads nothing receives no requests, so only its ping responses show that it has recovered. A
    client that ignored them kept sending requests to a leader that no other node could hear.
    """
    cluster = ModelCluster()
    routing = cluster.client.routing
    for node in (NodeId(2), NodeId(3)):
        routing.suspected[node] = cluster.clock.time
        routing.links[node].heard = cluster.clock.time + 1.0
    assert routing.leader_changed(0, NodeId(2), 10**9)
    assert routing.preferred(0) == 2
    assert routing.suspected == {NodeId(3): cluster.clock.time}


def test_timeout_adapts_to_response_times() -> None:
    times = ResponseTimes(0.25)
    for _ in range(200):
        times.note(0.002)
    assert times.patience_s == 0.25
    for _ in range(200):
        times.note(0.5)
    assert 0.5 < times.patience_s < 1.0
    times.timed_out()
    assert times.patience_s > 1.0
    times.note(0.5)
    assert times.patience_s < 1.0


def test_suspected_node_is_pinged_once_immediately() -> None:
    cluster = ModelCluster()
    cluster.clock.time += 0.5
    cluster.client.routing.suspected[NodeId(2)] = cluster.clock.time
    for _ in range(3):
        cluster.client.advance()
    pings = [request for request in cluster.others if isinstance(request.message, m.Ping)]
    assert [request.link.node for request in pings] == [2]


# Topics


def test_concurrent_topic_lookups_share_a_request() -> None:
    cluster = ModelCluster(connect=False)
    cluster.connect(1)
    told: dict[str, Any] = {}
    for name in ("t", "u", "t"):
        cluster.client.when_topic(name, lambda error, name=name: told.__setitem__(name, error))
    cluster.client.flush()
    [asked] = [request.message for request in cluster.others if isinstance(request.message, m.Metadata)]
    assert asked.topics == ("t", "u")
    cluster.settle()
    assert told["t"] is None
    assert told["u"].code == "unknown-topic"


def test_unknown_topic_reply_refreshes_metadata() -> None:
    cluster = ModelCluster()
    outcome, _ = cluster.publish(b"x")
    cluster.settle()
    del cluster.topics["t"]
    cluster.refuse(cluster.produces.pop(), "unknown-topic")  # this node may only be lagging ...
    cluster.settle()
    assert not outcome.done
    assert "t" not in cluster.client.routing.topics  # ... but the other nodes agree
    cluster.pass_time(0.1)
    cluster.refuse(cluster.produces.pop(), "unknown-topic")
    assert outcome.error.code == "unknown-topic"


def test_a_node_that_has_not_heard_of_the_topic_yet_is_asked_again() -> None:
    cluster = ModelCluster()
    outcome, _ = cluster.publish(b"x")
    cluster.settle()
    cluster.refuse(cluster.produces.pop(), "unknown-topic")
    cluster.settle()
    cluster.pass_time(0.1)
    cluster.serve()
    assert outcome.error is None
    assert cluster.values() == [b"x"]


def test_topics_in_use_are_refreshed_after_a_disconnect() -> None:
    cluster = ModelCluster()
    for node in (1, 2, 3):
        cluster.cut(node)
    cluster.partitions = 3
    cluster.connect(2)
    assert cluster.client.routing.topics["t"].partitions == 3


def test_a_topic_without_a_readable_limit_has_the_default() -> None:
    cluster = ModelCluster()
    cluster.config = {"max_batch_bytes": "many"}
    cluster.client.topic_updated(cluster.topic("t"))
    assert cluster.client.routing.topics["t"].batch_bytes_max == 2**20
    cluster.config = {"max_batch_bytes": "5000"}
    cluster.client.topic_updated(cluster.topic("t"))
    assert cluster.client.routing.topics["t"].batch_bytes_max == 5_000


# Requests


class Question:
    def __init__(self, cluster: ModelCluster, timeout_s: float = 5.0, message: Any = None) -> None:
        self.cluster = cluster
        self.message = message or m.DeleteTopic("t")
        self.answers: list[Any] = []
        self.repeated = False
        cluster.client.ask(self.message, self._done, judge=self._judge, timeout_s=timeout_s)
        cluster.settle()

    def _done(self, ask: PendingRequest, answer: Any, _: memoryview) -> None:
        self.answers.append(answer)
        self.repeated = ask.repeated

    def _judge(self, answer: Any) -> CorgiError | None:
        return CorgiError("overloaded") if answer.error else None

    def open(self) -> Any:
        """Return the outstanding request."""
        [request] = [r for link in self.cluster.links.values() for r in link.open if r.message is self.message]
        return request


ANSWER = m.TopicReply(0, "", None)
BUSY = m.TopicReply(BY_CODE["overloaded"].number, "", None)


def test_request_is_answered() -> None:
    question = Question(ModelCluster())
    question.open().reply(ANSWER)
    assert question.answers == [ANSWER]
    assert not question.repeated


def test_refused_request_goes_to_another_node_after_a_pause() -> None:
    cluster = ModelCluster()
    question = Question(cluster)
    request = question.open()
    request.reply(BUSY)
    cluster.settle()
    cluster.pass_time(0.1)
    assert question.open().link.node != request.link.node
    question.open().reply(ANSWER)
    assert question.answers == [ANSWER]
    assert not question.repeated


def test_retry_that_falls_due_after_a_flush_keeps_its_timer() -> None:
    cluster = ModelCluster()
    Question(cluster).open().reply(BUSY)
    cluster.client.advance()
    cluster.client.flush()
    retry_at = cluster.client.next_deadline()
    assert retry_at < cluster.clock.time + 0.1
    cluster.clock.time += 0.1
    assert cluster.client.next_deadline() == retry_at


def test_lost_request_is_resent_and_marked_as_such() -> None:
    cluster = ModelCluster()
    question = Question(cluster)
    cluster.cut(question.open().link.node)
    cluster.settle()
    question.open().reply(ANSWER)
    assert question.answers == [ANSWER]
    assert question.repeated


@pytest.mark.parametrize("margin_s", [-1, 1])
@pytest.mark.parametrize(
    ("message", "repeatable_s"),
    [
        (PublishLater(b"id", 16, 0, 0, delay_ms=5_000), 60),
        (PublishOnce(bytes(12), 16, 0, 0, b"id", window_ms=600_000), 655),
        (Prepare("id", "shop", 16, 0, 0), 55),
    ],
)
def test_a_publish_is_not_repeated_once_the_cluster_may_have_forgotten_it(message, repeatable_s, margin_s) -> None:
    cluster = ModelCluster()
    question = Question(cluster, 3_600.0, message)
    for node in (1, 2, 3):
        cluster.cut(node)
    cluster.clock.time += repeatable_s + margin_s
    cluster.connect(2)
    cluster.pass_time(0.1)
    resent = any(request.message is message for request in cluster.links[2].open)
    errors = [error.code for error in question.answers]
    assert (resent, errors) == ((True, []) if margin_s < 0 else (False, ["outcome-unknown"]))


@pytest.mark.parametrize("after_s", [50, 300])
@pytest.mark.parametrize(
    "message", [PublishLater(b"id", 16, 0, 0, delay_ms=600_000), PublishOnce(bytes(12), 16, 0, 0, b"id", 600_000)]
)
def test_a_late_retry_states_its_limit_by_the_clocks_of_its_first_attempt(message, after_s) -> None:
    cluster = ModelCluster()
    cluster.time_ms = 1_000_000
    cluster.cut(2)
    cluster.connect(2)
    question = Question(cluster, 3_600.0, message)
    for node in (1, 2, 3):
        cluster.cut(node)
    cluster.clock.time += after_s
    cluster.time_ms += 86_400_000
    cluster.connect(2)
    cluster.pass_time(0.1)
    [retry] = [request for request in cluster.links[2].open if type(request.message) is type(message)]
    assert retry.message.repeat_until_ms == pytest.approx(1_655_000 if after_s > 55 else 0, abs=1)
    retry.reply(CorgiError("timer-over"))
    assert [error.code for error in question.answers] == ["outcome-unknown"]


def test_failing_request_times_out_with_the_last_error() -> None:
    cluster = ModelCluster()
    question = Question(cluster, timeout_s=2.0)
    for _ in range(100):
        for request in [r for link in cluster.links.values() for r in link.open]:
            request.reply(BUSY)
        cluster.pass_time(0.1)
    [error] = question.answers
    assert error.code == "overloaded"


def test_unanswered_request_times_out() -> None:
    cluster = ModelCluster()
    question = Question(cluster, timeout_s=2.0)
    cluster.pass_time(3.0)
    assert [error.code for error in question.answers] == ["timeout"]
    question.open().reply(ANSWER)  # too late
    assert len(question.answers) == 1


def test_request_without_any_node_fails_as_unreachable() -> None:
    cluster = ModelCluster(connect=False)
    question = Question(cluster, timeout_s=2.0)
    cluster.pass_time(3.0)
    assert [error.code for error in question.answers] == ["unreachable"]


# Pushes


def test_pushes_without_a_subscriber_are_ignored() -> None:
    cluster = ModelCluster()
    link = cluster.links[1]
    for message in (
        m.Deliver(99, Offset(0), (1, 2)),
        m.SubscriptionEnded(99, 1),
        m.LeaderChanged(((77, NodeId(1), 5),)),
        m.TopicsChanged(("nobody-uses-it",)),
    ):
        cluster.client.pushed(link, message, NOTHING)
    assert cluster.cut_later == []


@pytest.mark.parametrize("answer", [m.Pong(), m.ProduceReply(()), CorgiError("malformed-frame")])
def test_malformed_reply_is_a_refusal(answer: Any) -> None:
    cluster = ModelCluster()
    outcome, _ = cluster.publish(b"x")
    cluster.settle()
    cluster.produces.pop().reply(answer)
    cluster.settle()
    cluster.pass_time(1.0)
    cluster.serve()
    assert outcome.done
