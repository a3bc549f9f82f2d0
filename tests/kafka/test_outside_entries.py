"""What sets a provider's subjects and groups apart from local users: omitted groups, lockouts and their long names."""

import msgspec
import pytest
from kafka_world import KafkaNode

from corgi.base.auth import roles
from corgi.base.auth.access import Access, Kind, Operation, Rule
from corgi.base.auth.credentials import new_credentials
from corgi.base.auth.directory import Directory, Owner, UserRecord
from corgi.base.auth.policy import Policy, record_of
from corgi.base.auth.providers import OutsideIdentity, Provider, lockout_of
from corgi.base.auth.security import Security
from corgi.base.errors import CorgiError
from corgi.base.topics.part_names import dead_topic
from corgi.broker.access.authority import Principal
from corgi.core.state.delays.schedules import Schedule
from corgi.core.state.fingerprint import _plain

PROVIDER = Provider(name="corp", issuer="https://login.example.com", audiences=("corgi",))
SECURITY = Security(native="required", providers=[PROVIDER])
ADA = PROVIDER.user_name("ada")
TEAM = PROVIDER.group_name("team")


def denial_for(user):
    return Rule(user, False, Operation.READ, Kind.TOPIC, "salaries")


def directory_of(*rules, admins=(), version=1):
    users = {name: UserRecord(name, (), name in admins) for name in (ADA, TEAM, *admins)}
    return Directory(version=version, users=users, rules=tuple(map(record_of, rules)))


def log_in_without_groups(directory, mode="required"):
    kafka = KafkaNode(security=Security(native=mode, providers=[PROVIDER]))
    authority = kafka.context.authority
    authority.directory_changed(directory)
    caller = kafka.client().session.caller
    authority.admit(caller, Principal(ADA, "provider", outside=OutsideIdentity(ADA, (), "", 0, 2**50, True)))
    return authority, caller


def test_omitted_groups_are_refused_if_a_group_has_a_deny_rule():
    with pytest.raises(CorgiError, match="omits its groups"):
        log_in_without_groups(directory_of(denial_for(TEAM)))


@pytest.mark.parametrize("denied", [ADA, "oidc:other:group:team", "local", "*"])
def test_other_deny_rules_do_not_refuse_omitted_groups(denied):
    log_in_without_groups(directory_of(denial_for(denied)))


@pytest.mark.parametrize(("mode", "recorded"), [("audit", [False]), ("off", [])])
def test_omitted_groups_are_admitted_where_deny_rules_are_not_enforced(mode, recorded):
    authority, caller = log_in_without_groups(directory_of(denial_for(TEAM)), mode)
    authority.directory_changed(directory_of(denial_for(TEAM), denial_for(ADA), version=2))
    assert caller in authority.callers
    assert [denial.enforced for denial in authority.denials.recent()] == recorded


def test_administrator_needs_no_groups():
    log_in_without_groups(directory_of(denial_for(TEAM), admins=[ADA]))


def test_new_deny_rule_ends_a_session_with_omitted_groups():
    authority, caller = log_in_without_groups(directory_of())
    authority.directory_changed(directory_of(denial_for(TEAM), version=2))
    assert caller not in authority.callers


@pytest.mark.parametrize("suffix", ["mail", "mail.eu_west.v2"])
def test_own_consumer_group_may_write_its_dead_letters(suffix):
    other = PROVIDER.group_name("team_x")
    rules = [*roles.expand(TEAM, consume=["mails"]), *roles.own_names(TEAM, Kind.GROUP)]
    access = Access(rules, derived_for=frozenset([TEAM]))
    assert access.may(TEAM, Operation.WRITE, Kind.TOPIC, dead_topic("mails", f"{TEAM}.{suffix}"))
    assert not access.operations(TEAM, Kind.TOPIC, dead_topic("mails", f"{other}.{suffix}"))
    assert not access.operations(TEAM, Kind.TOPIC, dead_topic("others", f"{TEAM}.{suffix}"))


@pytest.mark.parametrize(
    ("admin", "rules", "can_log_in"),
    [
        ("local", [], True),
        (TEAM, [], True),
        (ADA, [], True),
        (ADA, [lockout_of(ADA)], False),
        ("oidc:crop:group:team", [], False),
        ("oidc:corp:gruop:team", [], False),
    ],
)
def test_only_an_administrator_who_can_log_in_counts(admin, rules, can_log_in):
    assert Policy(SECURITY, directory_of(*rules, admins=[admin])).has_administrator == can_log_in


def test_local_user_with_a_providers_form_of_name_counts_if_it_has_a_password():
    name = "oidc:old:user:ada"
    credentials = tuple(map(str, new_credentials(b"password", bytes)))
    policy = Policy(SECURITY, Directory(version=1, users={name: UserRecord(name, credentials, True)}))
    assert policy.has_administrator
    assert not policy.why_no_login(name)


def test_schedule_without_a_subject_keeps_the_fingerprint_of_earlier_releases():
    fields = (1, "daily", 0, "0 0 * * *", "UTC", "once", b"batch", 5, -1, 9)
    encode = msgspec.msgpack.encode
    assert encode(_plain(Schedule(*fields, Owner("ada", 7)))) == encode([*fields, ["ada", 7]])
    assert encode(_plain(Schedule(*fields, Owner(TEAM, 7, ADA)))) == encode([*fields, [TEAM, 7, ADA]])
