"""The checks of access tokens, and tokens shaped like those of the common providers."""

import base64
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from joserfc import jwk

from corgi.base.auth.providers import Provider
from corgi.base.auth.sasl import TOKEN_BYTES_MAX, bearer_token_in
from corgi.base.errors import CorgiError
from corgi.server.runtime.identity import access_tokens
from identity_provider import rsa_key, signed

ISSUER = "https://login.example.com"
CLAIMS = {"iss": ISSUER, "aud": "corgi", "sub": "ada", "exp": 2_000_000_000}


def check(token: str, keys=None, **settings):
    provider = Provider(**{"name": "corp", "issuer": ISSUER, "audiences": ("corgi",), **settings})
    return access_tokens.verify(access_tokens.parse(token.encode(), [provider]), keys or [rsa_key(0)])


def refusal(token: str, **settings) -> str:
    with pytest.raises(CorgiError) as refused:
        check(token, **settings)
    assert refused.value.code == "authentication-failed"
    assert all(part not in str(refused.value) for part in token.split(".") if len(part) > 20)
    return refused.value.message


def encoded(document: object) -> str:
    return base64.urlsafe_b64encode(json.dumps(document).encode()).rstrip(b"=").decode()


def test_valid_token_gives_names_of_its_provider():
    identity = check(signed(CLAIMS | {"groups": ["ops", "ops", 7, "a\nb"], "nbf": 5, "preferred_username": "Ada"}))
    assert identity == ("oidc:corp:user:ada", ("oidc:corp:group:ops",), "Ada", 5_000, 2_000_000_000_000, False)


def test_elliptic_curve_signature_is_accepted():
    key = jwk.ECKey.generate_key("P-256", {"kid": "curve"})
    assert check(signed(CLAIMS, key, alg="ES256"), [rsa_key(0), key]).user == "oidc:corp:user:ada"


@pytest.mark.parametrize(
    ("claims", "header", "cause"),
    [
        ({"iss": "https://other.example.com"}, {}, "issuer 'https://other.example.com' is not configured"),
        ({"iss": f"{ISSUER}/"}, {}, "the slash at its end"),
        ({"iss": None}, {}, "issuer None"),
        ({"aud": "shop"}, {}, "audience 'shop'"),
        ({"aud": ["corgi-ui"]}, {}, "audience"),
        ({"aud": None}, {}, "audience None"),
        ({"exp": None}, {}, "no expiry"),
        ({"exp": "soon"}, {}, "exp is not a date"),
        ({"exp": True}, {}, "exp is not a date"),
        ({"exp": float("inf")}, {}, "exp is not a date"),
        ({"nbf": float("nan")}, {}, "nbf is not a date"),
        ({"sub": None}, {}, "'sub'"),
        ({"sub": 7}, {}, "'sub'"),
        ({"sub": "a" * 300}, {}, "too long"),
        ({"sub": "a\ud800"}, {}, "control character"),
        ({"typ": "ID"}, {}, "ID token"),
        ({"typ": "Refresh"}, {}, "not an access token"),
        ({"token_use": "id"}, {}, "ID token"),
        ({"nonce": "n"}, {}, "ID token"),
        ({"at_hash": "h"}, {}, "ID token"),
        ({"cnf": {"jkt": "k"}}, {}, "bound to a key"),
        ({}, {"typ": "logout+jwt"}, "type 'logout+jwt'"),
        ({}, {"alg": "PS256"}, "algorithm 'PS256'"),
        ({}, {"crit": ["kid"]}, "extension"),
        ({"padding": "x" * TOKEN_BYTES_MAX}, {}, f"the limit is {TOKEN_BYTES_MAX}"),
    ],
)
def test_token_is_refused_with_its_cause(claims, header, cause):
    assert cause in refusal(signed(CLAIMS | claims, **header))


def test_token_needs_the_signature_of_a_configured_key():
    header, _, signature = signed(CLAIMS).split(".")
    assert "signature" in refusal(f"{header}.{encoded(CLAIMS | {'sub': 'root'})}.{signature}")
    assert "signature" in refusal(f"{header}.{encoded(CLAIMS)}.")
    assert "signature" in refusal(signed(CLAIMS, rsa_key(1), kid="key-0"))
    assert "algorithm 'none'" in refusal(f"{encoded({'alg': 'none'})}.{encoded(CLAIMS)}.")
    secret = jwk.OctKey.generate_key(256, {"kid": "key-0"})
    assert "algorithm 'HS256'" in refusal(signed(CLAIMS, secret, alg="HS256"))
    own_key = encoded({"alg": "RS256", "jwk": rsa_key(1).as_dict(private=False)})
    assert "signature" in refusal(f"{own_key}.{encoded(CLAIMS)}.{signature}")


@pytest.mark.parametrize("token", ["", "2YotnFZFEjr1zCsicMWpAA", "a.b.c", "a.b.c.d.e", "W10.W10.AA"])
def test_opaque_token_is_refused_with_a_hint(token):
    assert "opaque" in refusal(token)


_VALUES = st.recursive(
    st.none() | st.booleans() | st.floats() | st.text(max_size=5) | st.sampled_from(["RS256", ISSUER]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(max_size=3), inner, max_size=2),
    max_leaves=3,
)


@given(
    st.dictionaries(st.sampled_from(["alg", "kid", "typ", "crit", "b64", "x5c", "jku"]), _VALUES),
    st.dictionaries(st.sampled_from(["iss", "aud", "sub"]), _VALUES),
)
def test_any_header_and_claims_are_refused_without_a_signature(header, claims):
    refusal(f"{encoded({'alg': 'RS256'} | header)}.{encoded(CLAIMS | claims)}.AAAA")


SHAPES = {
    "keycloak": (
        {"aud": ["corgi", "account"], "typ": "Bearer", "nonce": "n", "realm_access": {"roles": ["ops"]}},
        {"typ": "JWT"},
        {"groups_claim": "realm_access.roles"},
    ),
    "keycloak, client roles": (
        {"typ": "Bearer", "resource_access": {"mq.example": {"roles": ["ops"]}}},
        {},
        {"groups_claim": "resource_access.mq.example.roles"},
    ),
    "entra": (
        {"aud": "api://corgi", "sub": "pairwise", "oid": "ada", "roles": ["ops"]},
        {"typ": "JWT", "x5t": "thumbprint", "nonce": "n"},
        {"audiences": ("api://corgi",), "subject_claim": "oid", "groups_claim": "roles"},
    ),
    "okta": ({"cid": "client", "scp": ["ops"]}, {}, {"groups_claim": "scp"}),
    "auth0": (
        {"iss": f"{ISSUER}/", "aud": ["corgi", f"{ISSUER}/userinfo"], "https://example.com/groups": ["ops"]},
        {"typ": "at+jwt"},
        {"issuer": f"{ISSUER}/", "groups_claim": "https://example.com/groups"},
    ),
    "google": ({"sub": "1087", "email": "ada", "hd": "ops"}, {}, {"subject_claim": "email", "groups_claim": "hd"}),
    "cognito": (
        {"aud": None, "client_id": "corgi", "token_use": "access", "cognito:groups": ["ops"]},
        {},
        {"audience_claim": "client_id", "groups_claim": "cognito:groups"},
    ),
    "kubernetes": (
        {"aud": ["corgi"], "kubernetes.io": {"namespace": "ops"}},
        {},
        {"groups_claim": "kubernetes.io.namespace"},
    ),
}


@pytest.mark.parametrize(("claims", "header", "settings"), SHAPES.values(), ids=SHAPES)
def test_token_of_each_shape_is_understood(claims, header, settings):
    identity = check(signed(CLAIMS | claims, **header), **settings)
    assert (identity.user, identity.groups) == ("oidc:corp:user:ada", ("oidc:corp:group:ops",))


def test_groups_that_entra_leaves_out_give_no_rights():
    assert check(signed(CLAIMS | {"_claim_names": {"groups": "src1"}})).groups == ()


@pytest.mark.parametrize(
    ("message", "token"),
    [
        (b"n,,\x01auth=Bearer abc\x01\x01", b"abc"),
        (b"n,,\x01host=a\x01auth=bearer abc\x01logicalCluster=c\x01\x01", b"abc"),
        (b"n,a=root,\x01auth=Bearer abc\x01\x01", None),
        (b"n,,\x01auth=Basic abc\x01\x01", None),
        (b"\x01", None),
    ],
)
def test_oauthbearer_message(message, token):
    assert bearer_token_in(message) == token


def test_oversized_oauthbearer_message_is_not_parsed():
    assert bearer_token_in(b"n,,\x01auth=Bearer a\x01" + b"k=v\x01" * TOKEN_BYTES_MAX + b"\x01") is None


def test_oauthbearer_message_has_one_token():
    assert bearer_token_in(b"n,,\x01auth=Bearer a\x01auth=Bearer b\x01\x01") is None


@pytest.mark.parametrize(
    ("claims", "groups_claim", "omits_groups"),
    [
        ({"_claim_names": {"groups": "src1"}}, "groups", True),
        ({"hasgroups": True}, "groups", True),
        ({"_claim_names": {"access": "src1"}}, "access.roles", True),
        ({"_claim_names": {"groups": "src1"}, "hasgroups": True}, "roles", False),
        ({"_claim_names": "groups"}, "groups", False),
        ({}, "groups", False),
    ],
)
def test_marker_of_omitted_groups_is_recognized(claims, groups_claim, omits_groups):
    assert check(signed(CLAIMS | claims), groups_claim=groups_claim).omits_groups == omits_groups


def test_dex_token_needs_a_setting():
    token = signed(CLAIMS | {"at_hash": "x" * 22, "nonce": "n"})
    assert "accept_id_tokens" in refusal(token)
    assert check(token, accept_id_tokens=True).user == "oidc:corp:user:ada"
    assert "not an access token" in refusal(signed(CLAIMS | {"typ": "Refresh"}), accept_id_tokens=True)
