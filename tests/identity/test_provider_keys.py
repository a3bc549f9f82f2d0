"""A node's copy of a provider's keys: rotation, outages, restarts, and the bounds on requests."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from corgi import ClientCredentials
from corgi.base.auth.providers import Provider
from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.client.transport.oauth import DISCOVERY_PATH
from corgi.server.config import check, load
from corgi.server.runtime.identity import key_cache, verifier
from corgi.server.runtime.identity.key_sets import fetch_keys, load_keys
from identity_provider import AUDIENCE, SECRET, IdentityProvider, rsa_key, signed
from waiting import eventually


@pytest.fixture
def provider(monkeypatch):
    monkeypatch.setattr(key_cache, "FETCH_INTERVAL_S", 0.01)
    with IdentityProvider() as running:
        yield running


def entry_for(provider, **settings) -> Provider:
    return Provider(name="corp", issuer=provider.issuer, audiences=(AUDIENCE,), **settings)


@asynccontextmanager
async def node_of(provider, folder, **settings):
    """Yield a function that returns a token's subject, or its error code."""
    checking = verifier.Verifier([entry_for(provider, **settings)], folder, lambda call: call())

    async def judge(token: str) -> str:
        done = asyncio.Event()
        try:
            result = checking.verify(token.encode())
            result.when_done(lambda _: done.set())
            await done.wait()
            return result.result().user.rpartition(":")[2]
        except CorgiError as error:
            return error.code

    try:
        yield judge
    finally:
        checking.close()


async def test_rotated_key_is_accepted_and_the_withdrawn_one_is_not(provider, tmp_path):
    async with node_of(provider, tmp_path) as judge:
        old_token = provider.token("ada")
        assert await judge(old_token) == "ada"
        provider.key = rsa_key(1)
        assert await judge(provider.token("ada")) == "ada"
        assert await judge(old_token) == "authentication-failed"


async def test_key_rotates_although_tokens_name_none(provider, tmp_path):
    claims = {"iss": provider.issuer, "aud": AUDIENCE, "sub": "ada", "exp": 2**35}
    async with node_of(provider, tmp_path) as judge:
        assert await judge(signed(claims, rsa_key(0), kid=None)) == "ada"
        provider.key = rsa_key(1)
        assert await judge(signed(claims, rsa_key(1), kid=None)) == "ada"
        assert await judge(signed(claims, rsa_key(0), kid=None)) == "authentication-failed"


async def test_withdrawn_key_is_dropped_without_a_login(provider, tmp_path, monkeypatch):
    monkeypatch.setattr(key_cache, "REFRESH_S", 0.02)
    async with node_of(provider, tmp_path) as judge:
        token = provider.token("ada")
        assert await judge(token) == "ada"
        provider.key = rsa_key(1)

        async def is_refused():
            return await judge(token) == "authentication-failed"

        await eventually(is_refused)


async def test_stored_keys_serve_a_restart_during_an_outage(provider, tmp_path):
    async with node_of(provider, tmp_path):
        await eventually((tmp_path / "corp.json").exists)
    provider.is_down = True
    async with node_of(provider, tmp_path) as judge:
        assert await judge(provider.token("ada")) == "ada"
        provider.key = rsa_key(1)
        assert await judge(provider.token("ada")) == "unsettled"
        provider.key = rsa_key(0)
        assert await judge(provider.token("ada")) == "ada"
    async with node_of(provider, tmp_path, keys_url=f"{provider.issuer}/other") as judge:
        assert await judge(provider.token("ada")) == "unsettled", "the stored keys came from another source"


async def test_unknown_key_ids_share_a_fetch_and_do_not_delay_valid_tokens(provider, tmp_path, monkeypatch):
    monkeypatch.setattr(key_cache, "FETCH_INTERVAL_S", 3600)
    monkeypatch.setattr(verifier, "WAITING_FOR_KEYS_MAX", 20)
    async with node_of(provider, tmp_path):
        await eventually((tmp_path / "corp.json").exists)
    async with node_of(provider, tmp_path) as judge:
        valid = provider.token("ada")
        provider.key = rsa_key(1)
        unknown = provider.token("eve")
        provider.key = rsa_key(0)
        logins = [asyncio.create_task(judge(unknown)) for _ in range(21)]
        assert await logins[-1] == "overloaded"
        assert await judge(valid) == "ada"
        assert provider.requests["/keys"] <= 2, "one for each start"
        for login in logins:
            login.cancel()


async def test_empty_key_set_keeps_good_keys_until_it_persists(provider, tmp_path, monkeypatch):
    async with node_of(provider, tmp_path) as judge:
        token = provider.token("ada")
        assert await judge(token) == "ada"
        unknown = signed({"iss": provider.issuer}, rsa_key(1))
        provider.has_no_keys = True
        assert await judge(unknown) == "unsettled"
        assert await judge(token) == "ada"
        assert load_keys(entry_for(provider), tmp_path)
        monkeypatch.setattr(key_cache, "EMPTY_S", 0)
        assert await judge(unknown) == "unsettled"
        assert await judge(token) == "unsettled"
        await eventually(lambda: not load_keys(entry_for(provider), tmp_path))
        provider.recover()
        assert await judge(token) == "ada"


async def test_unknown_keys_cause_no_request_during_a_requested_pause(provider, tmp_path):
    async with node_of(provider, tmp_path) as judge:
        token = provider.token("ada")
        assert await judge(token) == "ada"
        provider.retry_after_s = 600
        for _ in range(5):
            assert await judge(signed({"iss": provider.issuer}, rsa_key(1))) == "unsettled"
        assert await judge(token) == "ada"
    assert provider.requests["limited"] == 1


def test_pause_after_failures_doubles_up_to_a_limit():
    for failures, longest_s in [(1, 4), (2, 8), (3, 16), (4, 30), (5_000, 30)]:
        assert longest_s / 2 <= key_cache.backoff_s(failures) <= longest_s


def test_time_limits_are_settings(provider, monkeypatch):
    provider.delay_s = 0.2
    with pytest.raises(CorgiError, match="timed out"):
        fetch_keys(entry_for(provider, timeout_s=0.01))
    monkeypatch.setenv("CORGI_PROVIDER_TIMEOUT", "10ms")
    with pytest.raises(CorgiError, match="timed out") as refused:
        ClientCredentials(provider.token_url, "billing", SECRET)()
    assert "CORGI_PROVIDER_TIMEOUT" in refused.value.hint
    assert fetch_keys(entry_for(provider, timeout_s=60))
    monkeypatch.setenv("CORGI_PROVIDER_TIMEOUT", "soon")
    with pytest.raises(CorgiError, match="CORGI_PROVIDER_TIMEOUT must be"):
        ClientCredentials(provider.token_url, "billing", SECRET)()


def document(**fields):
    return 200, {}, json.dumps(fields).encode()


def test_keys_come_only_from_where_the_issuer_says(provider):
    def failure(response) -> str:
        provider.responses[DISCOVERY_PATH] = response
        with pytest.raises(CorgiError) as refused:
            fetch_keys(entry_for(provider))
        return refused.value.message

    assert "status 302" in failure((302, {"Location": f"{provider.issuer}/keys"}, b""))
    assert "another issuer" in failure(document(issuer="https://other.example.com", jwks_uri=f"{provider.issuer}/keys"))
    assert "https://" in failure(document(issuer=provider.issuer, jwks_uri="file:///keys"))
    assert "too large" in failure((200, {}, b" " * (MIB + 1)))
    assert provider.requests["/keys"] == 0


def test_only_strong_signing_keys_are_taken_from_a_set(provider, tmp_path):
    good = rsa_key(0).as_dict(private=False)
    short = good | {"kid": "short", "n": "_" * 171 + "8"}
    others = [good | {"kid": "enc", "use": "enc"}, {"kty": "oct", "k": "AAAA"}, {"kty": "RSA"}, 7, short]
    (tmp_path / "keys").write_text(json.dumps({"keys": [*others, good]}))
    assert [key.kid for key in fetch_keys(entry_for(provider, keys_file=str(tmp_path / "keys")))] == ["key-0"]


def test_bearer_file_is_sent_with_requests_for_keys(provider, tmp_path):
    (tmp_path / "token").write_text("of-the-pod\n")
    assert fetch_keys(entry_for(provider, bearer_file=str(tmp_path / "token")))
    assert provider.last_authorization == "Bearer of-the-pod"


ENTRY = {"name": "corp", "issuer": "https://login.example.com", "audiences": ["corgi"]}


@pytest.mark.parametrize(
    ("entries", "cause"),
    [
        ([ENTRY | {"issuer": "http://login.example.com"}], "https://"),
        ([ENTRY | {"keys_url": "http://login.example.com/keys"}], "keys_url must be"),
        ([ENTRY | {"keys_url": "https://login.example.com/keys", "keys_file": "keys"}], "both"),
        ([ENTRY | {"algorithms": ["HS256"]}], "HS256"),
        ([ENTRY | {"audiences": []}], "audiences"),
        ([ENTRY | {"audience": "corgi"}], "did you mean 'audiences'"),
        ([ENTRY | {"name": "corp:user"}], "name"),
        ([ENTRY, ENTRY | {"name": "other"}], "an earlier entry"),
    ],
)
def test_unsafe_or_ambiguous_configuration_is_refused(entries, cause):
    with pytest.raises(CorgiError, match=cause) as refused:
        check({"node": 1, "data": "data", "identity_providers": entries})
    assert refused.value.code == "invalid-configuration"


def test_configuration_offers_oauthbearer_and_finds_files_beside_itself(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text(
        'node = 1\ndata = "data"\nauthentication = "required"\nkafka_listen = "127.0.0.1:1"\n'
        '[[identity_providers]]\nname = "pods"\nissuer = "kubernetes"\naudiences = ["corgi"]\nkeys_file = "keys"\n'
    )
    security = load(path, {})[0].security
    assert security.providers[0].keys_file == str(tmp_path / "keys")
    assert [mechanisms[-1] for mechanisms in security.mechanisms.values()] == ["OAUTHBEARER"]
