"""The user directory and the guard in an in-memory cluster: replication, failover, file users, authorization."""

import contextlib
import itertools
import random
from collections import Counter
from typing import Any

import pytest
from users_support import ADMIN, Client, copies, started, token

from corgi.base.auth import directory as limits
from corgi.base.auth.access import Access, Kind, Operation, Rule
from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.directory import EMPTY, Edit
from corgi.base.auth.policy import Policy, record_of
from corgi.base.auth.roles import expand
from corgi.base.auth.security import Security, User
from corgi.base.errors import BY_NUMBER, CorgiError
from corgi.base.ids import NodeId, Offset, TopicId
from corgi.base.jobs.trace_records import FailedAttempt
from corgi.base.topics.part_names import dead_topic
from corgi.broker.access.attempts import FAILURE_S, FAILURES_FREE, Attempts
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.directory import Change, changed
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer
from corgi.server.config import check
from corgi.wire import messages as m
from corgi.wire import user_messages as u
from corgi.wire.trace_messages import ReadEvents, RecordTrace
from corgi.wire.transaction_messages import Watch, WatchReply

pytestmark = pytest.mark.long


def test_a_node_without_group_0_enforces_a_change_as_soon_as_it_is_reported() -> None:
    cluster = started(4, founders=3)
    assert not cluster.nodes[NodeId(4)].groups[0].is_serving
    admin = Client(cluster, 1, "admin")
    assert (admin.change(Edit("add-user", "app")), admin.change(token(b"one"))) == ("", "")
    app = Client(cluster, 4)
    assert app.ask(u.Login(u.TOKEN, b"one")).user == "app"
    assert Client(cluster, 4, "admin").change(Edit("remove-user", "app")) == ""
    assert app.error is not None
    assert app.error.code == "authentication-failed"


def test_the_directory_survives_failover_isolation_and_a_snapshot() -> None:
    cluster = started(4, founders=3)
    leader = cluster.leader()
    other = next(node for node in (1, 2, 3) if node != leader)
    admin = Client(cluster, other, "admin")
    assert (admin.change(Edit("add-user", "app")), admin.change(token(b"one"))) == ("", "")
    for node in (1, 2, 3):
        cluster.partition(NodeId(4), NodeId(node))
    cluster.kill(leader)
    cluster.run(1.0, 0.05)
    assert Client(cluster, 4).ask(u.Login(u.TOKEN, b"one")).user == "app"  # without any other node
    rules = tuple(map(record_of, expand("app", consume=[f"t{number}" for number in range(600)])))
    assert Client(cluster, other, "admin").change(Edit("grant", rules=rules)) == ""
    assert Client(cluster, other, "admin").change(token(b"two")) == ""
    cluster.heal(NodeId(4), NodeId(other))
    cluster.start(leader)
    cluster.run(1.0, 0.05)
    assert all(copy == copies(cluster)[0] and len(copy.tokens) == 2 for copy in copies(cluster))
    machine = cluster.nodes[NodeId(other)].groups[0].machine
    capture = Capture(machine)
    restorer, restored = Restorer(machine.group, 1), Machine(machine.group, 1)
    for kind, pieces in capture.sections():
        restorer.take(kind, b"".join(pieces))
    restorer.finish()
    restorer.adopt_into(restored)
    capture.end()
    assert restored.directory == machine.directory
    assert fingerprint(restored) == fingerprint(machine)


def test_file_users_apply_until_the_import_and_do_not_return() -> None:
    files = Security([User("old", {}), User("other", {})], native="required")
    cluster = started(1, security=files)
    admin = Client(cluster, 1, "old")
    assert admin.ask(u.WhoAmI()).admin  # a file without rules allows everything
    assert admin.change(Edit("remove-user", "other")) == "invalid-argument"
    assert admin.change(import_files=True) == ""
    assert admin.change(Edit("remove-user", "other")) == ""
    cluster.kill(NodeId(1))
    cluster.start(NodeId(1)).services.users.authority.configure(files)
    cluster.run(1.0, 0.05)
    assert not Client(cluster, 1, "other").admitted
    assert Client(cluster, 1, "old").ask(u.WhoAmI()).admin


def test_audit_records_what_it_would_deny_and_metrics_need_describe() -> None:
    cluster = started(1, security=Security(native="audit", metrics="required", first_admin=ADMIN))
    users, anonymous = cluster.nodes[NodeId(1)].services.users, Client(cluster, 1)
    assert isinstance(anonymous.ask(m.Status()), m.StatusReply)
    anonymous.ask(m.Metadata(("a\nforged line",)))
    found = [(one.request, one.name, one.enforced) for one in users.authority.denials.recent()]
    assert found == [("Metadata", "a?forged line", False), ("Status", "kafka-cluster", False)]
    assert anonymous.change(Edit("add-user", "app"), Edit("add-user", "other")) == ""
    assert anonymous.change(token(b"one"), token(b"two", "other")) == ""
    assert anonymous.change(Edit("grant", rules=tuple(map(record_of, expand("app", monitor=True))))) == ""
    assert [users.may_scrape(secret, "", "", CertificateTimes()) for secret in (b"", b"bad", b"two", b"one")] == [
        None,
        None,
        False,
        True,
    ]


def test_a_topic_id_that_the_node_cannot_name_yet_is_retryable() -> None:
    cluster = started(1)
    assert Client(cluster, 1, "admin").change(Edit("add-user", "app")) == ""
    reply = Client(cluster, 1, "app").ask(m.Fetch(0, 1, 1, ((TopicId(5_000), 0, Offset(0), 1),)))
    assert BY_NUMBER[reply.error].retryable


def test_shuffled_and_damaged_login_messages_grant_nothing() -> None:
    cluster, chance = started(1), random.Random(1)
    steps = [b"n,,n=admin,r=abc", b"c=biws,r=abc,p=" + b"A" * 43 + b"=", b"corgi_x", b"corgi-recovery_", b"", b"\xff"]
    for _ in range(40):
        client = Client(cluster, 1)
        for _ in range(3):
            data = bytes(chance.getrandbits(8) if chance.random() < 0.03 else one for one in chance.choice(steps))
            if not client.closed:
                client.ask(u.Login(chance.choice([u.SCRAM, u.SCRAM, u.TOKEN, u.CERTIFICATE, "PLAIN"]), data))
        assert client.closed or client.ask(m.Metadata()) is None
        assert not client.admitted


def test_failed_logins_are_slowed_by_address() -> None:
    attempts = Attempts()
    assert [bool(attempts.take("a", 100.0)) for _ in range(FAILURES_FREE + 1)] == [False] * FAILURES_FREE + [True]
    assert not attempts.take("a", 100.0 + FAILURE_S)
    for _ in range(100):  # another address, whose logins succeed
        assert not attempts.take("b", 100.0)
        attempts.refund("b")


def test_consuming_covers_only_the_own_retry_and_dead_letter_topics() -> None:
    rules = [
        *expand("app", consume=["orders"], groups=["g", "a b"]),
        Rule("app", False, Operation.ALL, Kind.TOPIC, "orders.retry.g"),
    ]
    access = Access(rules, derived_for=frozenset({"app"}))
    names = ["orders.dead.g", dead_topic("orders", "a b"), "orders.retry.g", "orders.dead.h", "other.dead.g", "orders"]
    assert [access.may("app", Operation.WRITE, Kind.TOPIC, name) for name in names] == [True, True] + [False] * 4
    assert access.may("app", Operation.READ, Kind.GROUP, "g.replay")


def test_a_full_table_of_tokens_refuses_until_some_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "USER_TOKENS_MAX", 2)
    full = changed(EMPTY, Change((token(b"1"), token(b"2"))), 1)
    with pytest.raises(CorgiError, match="directory-full"):
        changed(full, Change((token(b"3"),)), 2)
    assert len(changed(full, Change((token(b"3", "other"),)), 2).tokens) == 3
    assert len(changed(full, Change((token(b"3"),)), 3_600_000).tokens) == 1


def test_greedy_users_leave_tokens_for_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in {"TOKENS": 20, "USER_TOKENS": 15, "RESERVED_USER_TOKENS": 1}.items():
        monkeypatch.setattr(limits, f"{name}_MAX", limit)
    monkeypatch.setattr(limits, "RESERVED_TOKENS", 3)
    directory = EMPTY
    for user, number in itertools.product("abcdef", range(20)):
        with contextlib.suppress(CorgiError):
            directory = changed(directory, Change((token(f"{user}{number}".encode(), user),)), 1)
    assert Counter(one.user for one in directory.tokens.values()) == {"a": 15, "b": 2, "c": 1, "d": 1, "e": 1}


def test_losing_a_right_ends_a_watch_on_every_node() -> None:
    cluster = started()
    admin, rules = Client(cluster, 1, "admin"), tuple(map(record_of, expand("app", transactional_ids=["shop"])))
    assert not admin.change(Edit("add-user", "app"), Edit("grant", rules=rules))
    watchers = [Client(cluster, node, "app") for node in cluster.nodes]
    assert [type(one.ask(Watch(("shop",)))) for one in watchers] == [WatchReply] * 3
    assert not admin.change(Edit("revoke", rules=rules))
    assert all(one.closed for one in watchers)
    assert BY_NUMBER[Client(cluster, 2, "app").ask(Watch(("shop",))).error].code == "permission-denied"


def test_a_cursor_of_events_continues_on_another_node_after_a_failover() -> None:
    cluster = started()
    admin, rules = Client(cluster, 2, "admin"), tuple(map(record_of, expand("app", consume=["own"], groups=["g"])))
    assert not admin.change(Edit("add-user", "app"), Edit("grant", rules=rules))
    topic = admin.ask(m.CreateTopic("own", 1)).topic.topic

    def fail(text: str, group: str = "g") -> None:
        assert not admin.ask(RecordTrace(text, group, "", topic, 0, (FailedAttempt(0, 1, text),))).error

    fail("first")
    cursor = Client(cluster, 1, "app").ask(ReadEvents(0, follow=True)).cursor
    cluster.kill(NodeId(1))
    fail("hidden", "other")
    fail("second")
    [(_, _, value)] = Client(cluster, 3, "app").ask(ReadEvents(0, cursor=cursor)).records
    assert b"second" in value


@pytest.mark.parametrize(("request_", "allowed"), [(m.Ping(), 1_024), (m.ListOffsets(()), 64)])
def test_a_quota_limits_the_rate_of_requests(request_: Any, allowed: int) -> None:
    cluster = started(1)
    assert not Client(cluster, 1, "admin").change(Edit("add-user", "app", bytes_per_s=2**20))
    client, holds = Client(cluster, 1, "app"), []
    client.throttle, client.push = holds.append, lambda *_: None
    for _ in range(allowed - 1):
        client.guard.authorize(1, request_, memoryview(b""))
    assert not holds
    for _ in range(2):
        client.guard.authorize(1, request_, memoryview(b""))
    assert holds == [True]


def test_settings_do_not_fail_open() -> None:
    least = {"node": 1, "data": "data", "kafka_listen": "127.0.0.1:9092"}
    for wrong in ({"authentication": "requird"}, {"authentication": ""}, {"first_admin_password_file": "x"}):
        with pytest.raises(CorgiError, match="invalid-configuration"):
            check(least | wrong)
    security = check(least | {"authentication": "required", "kafka_security": "plaintext"}).security
    assert (Policy(security, EMPTY).kafka_mode("default"), security.metrics) == ("required", "required")
    with pytest.raises(CorgiError, match="no administrator"):
        started(1, security=security).nodes[NodeId(1)].services.users.check_administrator()
