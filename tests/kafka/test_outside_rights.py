"""The joint rights of a token's subject and groups, and the work that its connection can cause."""

import pytest
from kafka_world import KafkaNode

from corgi.base.auth import roles
from corgi.base.auth.access import Kind, Operation, Rule
from corgi.base.auth.directory import Directory, UserRecord
from corgi.base.auth.policy import record_of
from corgi.base.auth.providers import OutsideIdentity, Provider
from corgi.base.auth.security import Security
from corgi.base.auth.tokens import generated_name_prefix
from corgi.base.errors import CorgiError
from corgi.base.topics.part_names import retry_topic
from corgi.broker.access.authority import Principal
from corgi.broker.access.check import Check
from corgi.broker.service.futures import Future

PROVIDER = Provider(name="corp", issuer="https://login.example.com", audiences=("corgi",))
ADA = PROVIDER.user_name("ada")
TEAM = PROVIDER.group_name("team")
IDENTITY = OutsideIdentity(ADA, (TEAM,), "", 0, 2**50)
RETRIES = retry_topic("orders", "billing")


@pytest.fixture
def kafka():
    return KafkaNode(security=Security(native="required", providers=[PROVIDER]))


def caller_with(kafka, *rules):
    authority = kafka.context.authority
    users = {rule.user: UserRecord(rule.user, ()) for rule in rules}
    authority.directory_changed(Directory(version=1, users=users, rules=tuple(map(record_of, rules))))
    caller = kafka.client().session.caller
    authority.admit(caller, Principal(ADA, "provider", outside=IDENTITY))
    return caller


def test_denied_topic_hides_the_retries_that_a_group_may_read(kafka):
    team = roles.expand(TEAM, consume=["orders"], groups=["billing"])
    caller = caller_with(kafka, *team, Rule(ADA, False, Operation.READ, Kind.TOPIC, "orders"))
    assert not caller.operations(Kind.TOPIC, RETRIES)


def test_denied_consumer_group_hides_its_redrives(kafka):
    team = roles.expand(TEAM, groups=["billing"])
    caller = caller_with(kafka, *team, Rule(ADA, False, Operation.READ, Kind.GROUP, "billing"))
    assert not caller.operations(Kind.GROUP, "billing.replay")


def test_consumer_that_is_denied_publishing_has_its_retries_marked(kafka):
    team = roles.expand(TEAM, publish=["orders"], consume=["orders"], groups=["billing"])
    caller = caller_with(kafka, *team, Rule(ADA, False, Operation.WRITE, Kind.TOPIC, "orders"))
    assert caller.writes_as_consumer(RETRIES)
    assert not caller.publisher_of(RETRIES)


def test_topic_and_consumer_group_of_different_entries_allow_retries(kafka):
    caller = caller_with(kafka, *roles.expand(TEAM, consume=["orders"]), *roles.expand(ADA, groups=["billing"]))
    assert caller.has(Operation.WRITE, Kind.TOPIC, RETRIES)
    assert caller.permits_letter_topic("CreateTopic", RETRIES)


def test_subject_without_an_entry_has_no_transactional_names(kafka):
    check = Check(kafka.context.node, kafka.context.authority, caller_with(kafka))
    with pytest.raises(CorgiError, match="permission-denied"):
        check.transactional(f"{generated_name_prefix(ADA)}1")


def test_connection_has_one_token_checked_at_a_time(kafka):
    authority = kafka.context.authority
    caller = caller_with(kafka)
    checks = []

    def verify(_token):
        checks.append(Future())
        return checks[-1]

    def renew():
        return kafka.context.node.driver.start(authority.admit_access_token(caller, "Login", b"token"))

    authority.verify = verify
    renew()
    renew()
    assert len(checks) == 1
    checks[0].fail(CorgiError("authentication-failed"))
    renew()
    assert len(checks) == 2
