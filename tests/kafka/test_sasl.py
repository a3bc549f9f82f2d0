"""The SASL mechanisms without a connection: the RFC's example, a third-party client, and unexpected input."""

import base64
import hashlib
import hmac

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sasl_world import PASSWORD, SaslRuntime, credential, put, scram_client, user

from corgi.base.auth.credentials import (
    ITERATIONS_MAX,
    ITERATIONS_MIN,
    MECHANISMS,
    PLAIN,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    Credential,
    Derivation,
    credential_of,
    parse_credential,
)
from corgi.base.auth.directory import EMPTY
from corgi.base.auth.policy import Policy
from corgi.base.auth.sasl import NAME_BYTES_MAX, TOKEN_BYTES_MAX, Authenticated, Challenge, Plain, Refused, Scram, begin
from corgi.base.auth.security import Security, User
from corgi.base.errors import CorgiError
from effort import cases

SECURITY = Policy(Security([user("alice"), user("bob"), user("with,comma=")]), EMPTY)
BOTH = [SCRAM_SHA_256, SCRAM_SHA_512]


def test_the_example_of_rfc_7677() -> None:
    """See section 3 of the RFC."""
    salt = base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")
    kept = credential_of(Derivation(SCRAM_SHA_256, b"pencil", salt, 4096))
    exchange = Scram(SCRAM_SHA_256, lambda _mechanism, _user: kept, SaslRuntime("%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"))
    first = put(exchange, b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO")
    nonce = b"rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    assert first == Challenge(b"r=" + nonce + b",s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096")
    last = put(exchange, b"c=biws,r=" + nonce + b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
    assert last == Authenticated("user", b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")


@pytest.mark.parametrize("mechanism", BOTH)
@pytest.mark.parametrize("name", ["alice", "with,comma="])
def test_third_party_client_and_node_authenticate_each_other(mechanism: str, name: str) -> None:
    client = scram_client(mechanism, name)
    exchange = begin(mechanism, SECURITY.credential, SaslRuntime())
    first = put(exchange, client.first_message().encode())
    assert isinstance(first, Challenge)
    client.process_server_first_message(first.token.decode())
    last = put(exchange, client.final_message().encode())
    assert isinstance(last, Authenticated)
    assert last.user == name
    client.process_server_final_message(last.token.decode())


@pytest.mark.parametrize("mechanism", BOTH)
def test_unknown_user_looks_like_a_wrong_password(mechanism: str) -> None:
    told = []
    for name, password in (("alice", "wrong"), ("nobody", PASSWORD), ("nobody", PASSWORD)):
        client = scram_client(mechanism, name, password)
        exchange = begin(mechanism, SECURITY.credential, SaslRuntime())
        first = put(exchange, client.first_message().encode())
        assert isinstance(first, Challenge)
        client.process_server_first_message(first.token.decode())
        salt, iterations = first.token.split(b",")[1:]
        last = put(exchange, client.final_message().encode())
        told.append((len(salt), iterations, last, salt))
    assert told[0][:3] == told[1][:3]
    assert isinstance(told[0][2], Refused)
    assert told[1] == told[2], "the salt is the same on every attempt"
    assert told[0][3] != told[1][3]


def test_unknown_users_salt_is_stable_and_unique() -> None:
    other = Policy(Security([user("with,comma="), user("bob"), user("alice")]), EMPTY)
    for mechanism in MECHANISMS:
        assert other.credential(mechanism, "nobody") == SECURITY.credential(mechanism, "nobody")
    salts = {SECURITY.credential(mechanism, name).salt for mechanism in BOTH for name in ("x", "y")}
    assert len(salts) == 4
    changed = Policy(Security([User("alice", {SCRAM_SHA_256: credential(SCRAM_SHA_256, "other")})]), EMPTY)
    assert changed.credential(SCRAM_SHA_256, "nobody") != SECURITY.credential(SCRAM_SHA_256, "nobody")


def test_mechanism_without_a_credential_fails() -> None:
    security = Policy(Security([User("alice", {SCRAM_SHA_256: credential(SCRAM_SHA_256)}), user("bob")]), EMPTY)
    assert security.credential(SCRAM_SHA_512, "alice").stored_key != credential(SCRAM_SHA_512).stored_key
    assert security.credential(PLAIN, "alice") == credential(SCRAM_SHA_256)


def plain(token: bytes) -> object:
    return put(Plain(SECURITY.credential, SaslRuntime()), token)


def test_plain_takes_the_password_that_scram_takes() -> None:
    password = PASSWORD.encode()
    assert plain(b"\0alice\0" + password) == Authenticated("alice")
    assert plain(b"alice\0alice\0" + password) == Authenticated("alice")
    assert isinstance(plain(b"bob\0alice\0" + password), Refused)


def test_plain_costs_the_same_for_an_unknown_user() -> None:
    outsides = []
    for name in (b"alice", b"nobody"):
        outside = SaslRuntime()
        assert isinstance(put(Plain(SECURITY.credential, outside), b"\0" + name + b"\0wrong"), Refused)
        outsides.append([(one.mechanism, one.iterations, len(one.salt)) for one in outside.derived])
    assert outsides[0] == outsides[1]
    assert len(outsides[0]) == 1
    assert plain(b"\0alice\0wrong") == plain(b"\0nobody\0wrong")


@pytest.mark.parametrize(
    "token",
    [b"", b"\0", b"\0\0", b"\0alice\0", b"alice", b"\0alice\0a\0b", b"\0\0password", b"\0\xff\0password",
     b"\0" + b"x" * (NAME_BYTES_MAX + 1) + b"\0p", b"\0a\0" + b"x" * TOKEN_BYTES_MAX],
)  # fmt: skip
def test_malformed_plain_token_is_refused(token: bytes) -> None:
    assert isinstance(plain(token), Refused)


@pytest.mark.parametrize(
    "first",
    [b"", b"n,,", b"n,,n=alice", b"n,,r=abc,n=alice", b"p=tls-unique,,n=alice,r=abc", b"x,,n=alice,r=abc",
     b"n,,m=ext,n=alice,r=abc", b"n,,n=,r=abc", b"n,,n=al=ice,r=abc", b"n,,n=al=2cice,r=abc", b"n,,n=alice,r=",
     b"n,,n=alice,r=a b", b"n,,n=alice,r=\xc3\xbc", b"n,a=bob,n=alice,r=abc", b"n,bob,n=alice,r=abc", b"\xff",
     b"n,,n=alice,r=abc,tokenauth=true", b"n,,n=alice,r=" + b"x" * 1025, b"n=alice,r=abc",
     b"n,,n=" + b"x" * (NAME_BYTES_MAX + 1) + b",r=abc", b"n,,n=alice,r=abc," + b"x" * TOKEN_BYTES_MAX],
)  # fmt: skip
def test_malformed_first_message_is_refused(first: bytes) -> None:
    assert isinstance(put(Scram(SCRAM_SHA_256, SECURITY.credential, SaslRuntime()), first), Refused)


@pytest.mark.parametrize("first", [b"y,,n=alice,r=abc", b"n,a=alice,n=alice,r=abc", b"n,,n=alice,r=abc,x=1"])
def test_optional_scram_fields_are_accepted(first: bytes) -> None:
    exchange = Scram(SCRAM_SHA_256, SECURITY.credential, SaslRuntime("N"))
    assert isinstance(put(exchange, first), Challenge)
    header = base64.b64encode(first[: first.index(b"n=alice,r")])
    told = b"c=" + header + b",r=abcN"
    assert put(exchange, told + b",p=AAAA") == Refused("the user or the password is wrong")


@pytest.mark.parametrize(
    "final",
    [b"", b"c=biws", b"c=biws,r=abcN", b"r=abcN,c=biws,p=AAAA", b"c=biws,r=abcN,p=!", b"c=!,r=abcN,p=AAAA", b"\xff",
     b"c=biws,r=abc,p=AAAA", b"c=biws,r=abcNN,p=AAAA", b"c=eSws,r=abcN,p=AAAA", b"c=,r=abcN,p=AAAA", b"p=AAAA",
     b"c=biws,r=abcN,p=", b"c=biws,r=abcN,p=\xc3\xbc", b"c=biws,r=abcN,p=" + b"A" * 44, b"e=other-error"],
)  # fmt: skip
def test_a_final_message_that_does_not_fit_is_refused(final: bytes) -> None:
    exchange = Scram(SCRAM_SHA_256, SECURITY.credential, SaslRuntime("N"))
    assert isinstance(put(exchange, b"n,,n=alice,r=abc"), Challenge)
    assert isinstance(put(exchange, final), Refused)


def test_a_proof_is_good_for_its_own_exchange_only() -> None:
    client = scram_client(SCRAM_SHA_256, "alice")
    exchange = Scram(SCRAM_SHA_256, SECURITY.credential, SaslRuntime("one"))
    first = put(exchange, client.first_message().encode())
    assert isinstance(first, Challenge)
    client.process_server_first_message(first.token.decode())
    said = client.final_message().encode()
    replayed = Scram(SCRAM_SHA_256, SECURITY.credential, SaslRuntime("two"))
    put(replayed, f"n,,n=alice,r={client._nonce.removesuffix('one')}".encode())
    assert isinstance(put(replayed, said), Refused)
    assert put(replayed, said.replace(b"one,", b"two,")) == Refused("the user or the password is wrong")
    assert isinstance(put(exchange, said), Authenticated)


def proof(password: str, salt: bytes, message: bytes) -> bytes:
    """Compute the SCRAM-SHA-256 client proof with the RFC's formulas."""
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, ITERATIONS_MIN)
    key = hmac.digest(salted, b"Client Key", "sha256")
    signature = hmac.digest(hashlib.sha256(key).digest(), message, "sha256")
    return base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True)))


@pytest.mark.parametrize(("nonce", "known"), [(b"abcN", True), (b"abcabcN", True), (b"abcNx", False), (b"abc", False)])
def test_client_may_prefix_the_combined_nonce(nonce: bytes, known: bool) -> None:
    """librdkafka did this until 2.6.1, and Kafka checks only the suffix. The proof still covers the server's nonce."""
    exchange = Scram(SCRAM_SHA_256, SECURITY.credential, SaslRuntime("N"))
    first = put(exchange, b"n,,n=alice,r=abc")
    assert isinstance(first, Challenge)
    salt = base64.b64decode(first.token.split(b",")[1].removeprefix(b"s="))
    told = b"c=biws,r=" + nonce
    said = proof(PASSWORD, salt, b"n=alice,r=abc," + first.token + b"," + told)
    last = put(exchange, told + b",p=" + said)
    assert isinstance(last, Authenticated if known else Refused)


SCRAM_PIECES = st.sampled_from(
    [b"n", b"y", b"p", b"=", b",", b"a", b"r", b"c", b"biws", b"alice", b"abc", b"N", b"2C", b"\0", b"\xff", b"m"]
)
ODD = st.binary(max_size=60) | st.lists(SCRAM_PIECES, max_size=14).map(b"".join)


@settings(max_examples=cases(300))
@given(st.sampled_from(MECHANISMS), st.lists(ODD, min_size=1, max_size=3))
def test_arbitrary_tokens_never_authenticate(mechanism: str, tokens: list[bytes]) -> None:
    exchange = begin(mechanism, Policy(Security([user("alice")]), EMPTY).credential, SaslRuntime("N"))
    for token in tokens:
        assert isinstance(put(exchange, token), Challenge | Refused)


@settings(max_examples=cases(30))
@given(
    st.text(st.characters(codec="utf-8", exclude_categories=["Cs", "Cc"]), min_size=1, max_size=30),
    st.sampled_from(BOTH),
)
def test_any_name_logs_in_only_with_its_password(name: str, mechanism: str) -> None:
    security = Policy(Security([user(name)]), EMPTY)
    for password, comes_in in ((PASSWORD, True), (PASSWORD + " ", False)):
        client = scram_client(mechanism, name, password)
        exchange = begin(mechanism, security.credential, SaslRuntime())
        first = put(exchange, client.first_message().encode())
        assert isinstance(first, Challenge)
        client.process_server_first_message(first.token.decode())
        assert isinstance(put(exchange, client.final_message().encode()), Authenticated if comes_in else Refused)


@pytest.mark.parametrize("mechanism", BOTH)
def test_a_credential_is_written_and_read(mechanism: str) -> None:
    one = credential(mechanism)
    assert parse_credential(str(one)) == one
    assert str(one).startswith(f"{mechanism}$4096:")
    for secret in (one.stored_key, one.server_key, one.salt):
        assert base64.b64encode(secret).decode() not in repr(one)
        assert repr(secret) not in repr(one)


GOOD = str(credential(SCRAM_SHA_256))
_, _, REST = GOOD.partition(":")
SALT, KEYS = REST.split("$")


@pytest.mark.parametrize(
    "text",
    ["", "password", GOOD + "\n", GOOD.replace("256", "1"), GOOD.replace("256", "512"), GOOD.replace("$", "$$", 1),
     GOOD.replace("4096", str(ITERATIONS_MIN - 1)), GOOD.replace("4096", str(ITERATIONS_MAX + 1)),
     GOOD.replace("4096", "99999999999999999999"), GOOD.replace("4096", "-1"), GOOD.replace("4096", "٤٠٩٦"),
     f"SCRAM-SHA-256$4096:AAA${KEYS}", f"SCRAM-SHA-256$4096:====${KEYS}", f"SCRAM-SHA-256$4096:{'A' * 88}${KEYS}",
     f"SCRAM-SHA-256$4096:{SALT}$AAAA:AAAA", GOOD.replace(KEYS, KEYS.replace(":", ","))],
)  # fmt: skip
def test_invalid_credential_is_refused_without_being_echoed(text: str) -> None:
    with pytest.raises(CorgiError) as caught:
        parse_credential(text)
    assert caught.value.code == "invalid-argument"
    assert KEYS[:20] not in str(caught.value)


def test_only_the_right_password_matches() -> None:
    kept: Credential = credential(SCRAM_SHA_512)
    assert kept.fits(kept.derivation(PASSWORD.encode()).run())
    assert not kept.fits(kept.derivation(b"other").run())
