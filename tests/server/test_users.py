"""Users and access rules in the configuration: accepted values, error messages, and the parsed result."""

import io
import json
import tomllib
from pathlib import Path
from typing import Any

import pytest

from corgi.base.auth.access import ANONYMOUS, Kind, Operation
from corgi.base.auth.credentials import (
    MECHANISMS,
    PLAIN,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    Derivation,
    credential_of,
    parse_credential,
)
from corgi.base.errors import CorgiError
from corgi.cli.main import main
from corgi.server.config import UNSAFE_PHRASE, check, load
from corgi.server.users import parse_security

LEAST: dict[str, Any] = {"node": 1, "data": "somewhere", "authentication": "off", "kafka_listen": "127.0.0.1:9092"}
CREDENTIAL = str(credential_of(Derivation(SCRAM_SHA_256, b"secret", b"salt", 4096)))
STRONG = str(credential_of(Derivation(SCRAM_SHA_512, b"secret", b"salt", 4096)))
ALICE = {"name": "alice", "credentials": [CREDENTIAL, STRONG]}
RULE = {"user": "alice", "operations": ["read"], "resource": "topic", "name": "a"}


def refusal(**values: Any) -> CorgiError:
    with pytest.raises(CorgiError) as caught:
        check({**LEAST, **values})
    assert caught.value.code == "invalid-configuration"
    assert "secret" not in str(caught.value)
    assert CREDENTIAL.rpartition(":")[2] not in str(caught.value)
    return caught.value


def test_no_login_is_required_without_users() -> None:
    security = check(LEAST).security
    assert security.mechanisms == {}
    assert security.access is None


def test_users_enable_login_on_every_listener_by_default() -> None:
    two = {**LEAST, "kafka_listen": "in=127.0.0.1:9092,out=127.0.0.1:9093", "users": [ALICE]}
    scram = (SCRAM_SHA_256, SCRAM_SHA_512)
    assert check(two).security.mechanisms == {"in": scram, "out": scram}
    assert check({**two, "kafka_security": "sasl_plaintext"}).security.mechanisms == {"in": scram, "out": scram}
    assert check({**two, "kafka_security": "plaintext"}).security.mechanisms == {}
    mixed = check({**two, "kafka_security": "out=sasl_plaintext, in=plaintext"})
    assert mixed.security.mechanisms == {"out": scram}
    named = check({**two, "kafka_mechanisms": " PLAIN,SCRAM-SHA-512,PLAIN"})
    assert named.security.mechanisms["in"] == (PLAIN, SCRAM_SHA_512)


def test_users_without_a_listener_do_no_harm() -> None:
    config = check(
        {"node": 1, "data": "x", "authentication": "off", "users": [ALICE], "kafka_security": "sasl_plaintext"}
    )
    assert config.security.mechanisms == {}
    assert list(config.security.users) == ["alice"]


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"kafka_security": "sasl_plaintext"}, "there are no users"),
        ({"kafka_security": "sasl_ssl", "users": [ALICE]}, "'sasl_ssl' is not supported"),
        ({"kafka_security": "loud", "users": [ALICE]}, "'loud' is not supported"),
        ({"kafka_security": "out=plaintext", "users": [ALICE]}, "'out' is not one of default"),
        ({"kafka_security": "default=plaintext,default=plaintext"}, "twice"),
        ({"kafka_security": "=plaintext"}, "is not one of"),
        ({"kafka_security": ",="}, "is not one of"),
        ({"kafka_mechanisms": "GSSAPI"}, "'GSSAPI' is not one of"),
        ({"kafka_mechanisms": ","}, "kafka_mechanisms is empty"),
        ({"users": [{**ALICE, "credentials": [CREDENTIAL]}]}, "no user has a credential for SCRAM-SHA-512"),
        ({"users": [ALICE, ALICE]}, "'alice' is listed twice"),
        ({"users": [{"name": "alice"}]}, "users[0]"),
        ({"users": [{**ALICE, "credentials": []}]}, "users[0].credentials"),
        ({"users": [{**ALICE, "credentials": ["secret"]}]}, "'alice', a credential cannot be used"),
        ({"users": [{**ALICE, "credentials": [7]}]}, "users[0].credentials[0]"),
        ({"users": [{**ALICE, "credentials": [CREDENTIAL, CREDENTIAL]}]}, "credential 2 is a second one"),
        ({"users": [{**ALICE, "password": "secret"}]}, "unknown key 'password' in an entry of users"),
        ({"users": [{**ALICE, "name": ""}]}, "users[0].name"),
        ({"users": [{**ALICE, "name": "a\nb"}]}, "cannot be a user's name"),
        ({"users": [{**ALICE, "name": ANONYMOUS}]}, "cannot be a user's name"),
        ({"users": [{**ALICE, "name": "*"}]}, "cannot be a user's name"),
        ({"users": [{**ALICE, "name": "ü" * 128}]}, "cannot be a user's name"),
        ({"users": "alice:secret"}, "users"),
        ({"acls": [RULE]}, "rule 1 of 'alice' refers to an unknown user"),
        ({"users": [ALICE], "acls": [{**RULE, "name": ""}]}, "names no topic"),
        ({"users": [ALICE], "acls": [{**RULE, "operations": []}]}, "acls[0].operations"),
        ({"users": [ALICE], "acls": [{**RULE, "operations": ["fly"]}]}, "acls[0].operations[0]"),
        ({"users": [ALICE], "acls": [{**RULE, "resource": "moon"}]}, "acls[0].resource"),
        ({"users": [ALICE], "acls": [{**RULE, "resource": "group", "operations": ["write"]}]}, "'write'"),
        ({"users": [ALICE], "acls": [{**RULE, "operations": ["read", "idempotent_write"]}]}, "'idempotent_write'"),
        (
            {"users": [ALICE], "acls": [{**RULE, "resource": "transactional_id"}]},
            "does not apply to a transactional_id",
        ),
        ({"users": [ALICE], "acls": [{**RULE, "resource": "cluster"}]}, "the cluster resource takes no name"),
        ({"users": [ALICE], "acls": [{**RULE, "operation": "read"}]}, "unknown key 'operation' in an entry of acls"),
        ({"users": [ALICE], "acls": 7}, "acls"),
    ],
)
def test_invalid_entry_is_refused_with_its_location(values: dict[str, Any], words: str) -> None:
    assert words in refusal(**values).message


def test_rules_become_the_nodes_access_list() -> None:
    rules = [
        {**RULE, "operations": ["read", "write", "read"], "pattern": "prefixed", "name": "orders."},
        {"user": "*", "permission": "deny", "operations": ["all"], "resource": "group", "name": "g"},
        {"user": ANONYMOUS, "operations": ["describe"], "resource": "cluster"},
    ]
    root = {"name": "root", "credentials": [STRONG], "superuser": True}
    access = check({**LEAST, "users": [ALICE, root], "acls": rules}).security.access
    assert access is not None
    assert len(access.rules) == 4
    assert access.may("alice", Operation.WRITE, Kind.TOPIC, "orders.1")
    assert not access.may("alice", Operation.WRITE, Kind.TOPIC, "orders")
    assert not access.may("alice", Operation.READ, Kind.GROUP, "g")
    assert access.may(ANONYMOUS, Operation.DESCRIBE, Kind.CLUSTER, "kafka-cluster")
    assert access.may("root", Operation.ALL, Kind.GROUP, "g")


def test_authenticated_listener_may_be_exposed() -> None:
    open_listener = {**LEAST, "kafka_listen": "10.0.0.1:9092"}
    with pytest.raises(CorgiError) as caught:
        check(open_listener)
    assert caught.value.code == "unsafe-listener"
    assert check({**open_listener, "users": [ALICE]}).security.mechanisms
    with pytest.raises(CorgiError) as caught:
        check({**open_listener, "users": [ALICE], "kafka_security": "plaintext"})
    assert caught.value.code == "unsafe-listener"
    with pytest.raises(CorgiError) as caught:
        check({**LEAST, "users": [ALICE], "listen": "10.0.0.1:7450"})
    assert caught.value.code == "unsafe-listener", "the native listener does not require authentication"
    mixed = "in=10.0.0.1:9092,out=10.0.0.1:9093"
    with pytest.raises(CorgiError) as caught:
        check({**LEAST, "kafka_listen": mixed, "users": [ALICE], "kafka_security": "in=plaintext,out=sasl_plaintext"})
    assert caught.value.code == "unsafe-listener"
    assert check({**open_listener, "listen_without_authentication": UNSAFE_PHRASE}).security.mechanisms == {}


def test_file_users_need_an_explicit_mode() -> None:
    with pytest.raises(CorgiError, match="does not say whether clients"):
        check({"node": 1, "data": "x", "users": [ALICE], "acls": [RULE]})


@pytest.mark.parametrize("mode", ["audit", "required"])
def test_file_users_are_administrators_only_if_the_file_says_so(mode: str) -> None:
    assert "'alice' would be an administrator" in refusal(authentication=mode, users=[ALICE]).message
    for more in ({"users": [{**ALICE, "superuser": True}]}, {"users": [ALICE], "acls": [RULE]}):
        assert list(check({**LEAST, "authentication": mode, **more}).security.users) == ["alice"]


def test_file_users_without_acls_warn_that_they_are_administrators() -> None:
    def warnings(**more: Any) -> list[str]:
        return load(None, {}, {"node": 1, "data": "x", "authentication": "off", "users": [ALICE], **more})[1]

    [warning] = warnings()
    assert "'alice' and all other users of this configuration are administrators" in warning
    assert warnings(acls=[RULE]) == []


def test_insecure_listeners_warn_when_users_exist(tmp_path: Path) -> None:
    entry = f'[[users]]\nname = "alice"\ncredentials = ["{CREDENTIAL}", "{STRONG}"]\nsuperuser = true\n'
    path = tmp_path / "c.toml"

    def warnings(more: str) -> list[str]:
        path.write_text(f'node = 1\ndata = "x"\nauthentication = "off"\n{more}\n{entry}')
        return load(path, {})[1]

    assert warnings("") == []
    (native,) = warnings('kafka_listen = "127.0.0.1:9092"')
    assert "anyone who can reach 127.0.0.1:7450 can read and write all data" in native
    assert warnings('kafka_listen = "127.0.0.1:9092"\nkafka_security = "plaintext"') == []
    told = warnings('kafka_listen = "10.0.0.1:9092"\nkafka_mechanisms = "PLAIN"')
    assert len(told) == 2
    assert "receives passwords unencrypted" in told[1]


def test_security_values_are_validated_without_listeners() -> None:
    with pytest.raises(CorgiError):
        parse_security("loud", (), users=False)
    assert parse_security("plaintext", (), users=False) == {}


def type_in(monkeypatch: pytest.MonkeyPatch, typed: bytes) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(typed), "ascii"))


@pytest.mark.parametrize("name", ["alice", 'with "quotes" and \\', "ünicode"])
def test_corgi_user_prints_valid_configuration(
    name: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    type_in(monkeypatch, b"secret\nmore\n")
    assert main(["user", "entry", name, "--superuser", "--iterations", "4096"]) == 0
    printed = capsys.readouterr()
    config = check({**LEAST, **tomllib.loads(printed.out)})
    user = config.security.users[name]
    assert user.superuser
    for mechanism in MECHANISMS:
        credential = user.credential(mechanism)
        assert credential is not None
        assert credential.iterations == 4096
        assert credential.fits(credential.derivation(b"secret").run())
    assert "secret" not in printed.out + printed.err


@pytest.mark.parametrize("password", ["pässword".encode(), b"\xff\x80", "秘密".encode()])
def test_a_password_is_taken_as_it_is_whatever_the_locale(
    password: bytes, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    type_in(monkeypatch, password + b"\r\n")
    assert main(["user", "entry", "a", "--iterations", "4096"]) == 0
    (entry,) = tomllib.loads(capsys.readouterr().out)["users"]
    for credential in map(parse_credential, entry["credentials"]):
        assert credential.fits(credential.derivation(password).run())


def test_corgi_user_has_json_output(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    salts = set()
    for _ in range(2):
        type_in(monkeypatch, b"secret")
        assert main(["user", "entry", "a", "--mechanism", SCRAM_SHA_512, "-o", "json"]) == 0
        told = json.loads(capsys.readouterr().out)
        (credential,) = told.pop("credentials")
        assert told == {"name": "a", "superuser": False}
        assert credential.startswith("SCRAM-SHA-512$15000:")
        salts.add(credential)
    assert len(salts) == 2


@pytest.mark.parametrize(
    ("words", "typed"),
    [
        (["alice"], ""),
        (["alice"], "\nsecret"),
        (["alice"], "x" * 1025),
        (["alice"], "a\0b"),
        ([""], "secret"),
        (["*"], "secret"),
        (["ü" * 128], "secret"),
        (["a\nb"], "secret"),
        (["alice", "--iterations", "4095"], "secret"),
        (["alice", "--iterations", str(2**31)], "secret"),
        (["alice", "--mechanism", "PLAIN"], "secret"),
    ],
)
def test_corgi_user_refuses_invalid_input(
    words: list[str], typed: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    type_in(monkeypatch, typed.encode())
    assert main(["user", "entry", *words]) == 2
    printed = capsys.readouterr()
    assert printed.out == ""
    assert "hint:" in printed.err
    assert "secret" not in printed.err
