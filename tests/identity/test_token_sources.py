"""Where a client's tokens come from, and when it asks for the next one."""

import asyncio
import contextlib
import select
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

import corgi
from corgi.base.errors import CorgiError
from corgi.client.transport import provider_http, retry_after, token_cache, token_sources
from corgi.client.transport.endpoint import resolve
from corgi.client.transport.token_cache import TokenCache
from identity_provider import SECRET, IdentityProvider
from waiting import PATIENCE_S

URL = "https://login.example.com/token"
CLIENT = corgi.ClientCredentials(URL, "billing:eu", "s/cret", scope="a b", audience="corgi")


@pytest.mark.parametrize("source", [CLIENT, corgi.TokenFile("/run/token")])
def test_source_survives_in_the_url(source):
    assert resolve(resolve("a:1", token=source).url()).token_source == source


def test_sources_come_from_the_environment_and_from_profiles(monkeypatch, tmp_path):
    (tmp_path / "token").write_text("first\n")
    (tmp_path / "pod.toml").write_text('servers = "a:1"\ntoken_file = "token"\n')
    assert resolve(profile=tmp_path / "pod.toml").token_source == corgi.TokenFile(str(tmp_path / "token"))
    assert resolve(profile=tmp_path / "pod.toml", token="fixed").token_source is None
    for name, value in {"TOKEN_URL": URL, "USER": "billing", "PASSWORD": "secret"}.items():
        monkeypatch.setenv(f"CORGI_{name}", value)
    assert resolve().token_source == corgi.ClientCredentials(URL, "billing", "secret")


def test_password_of_another_user_is_not_sent_to_the_provider():
    endpoint = resolve(resolve("a:1", token=CLIENT).url(), user="admin", password="local")
    assert (endpoint.user, endpoint.token_source) == ("admin", None)


def test_callback_replaces_other_credentials():
    endpoint = resolve("corgi://ada:secret@a:1", token=str)
    assert (endpoint.user, endpoint.token, endpoint.token_source, endpoint.url()) == ("", "", str, "corgi://a:1")


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("corgi://id:secret@a:1?token_url=http://login.example.com", "https://"),
        (f"corgi://a:1?token_url={URL}", "incomplete"),
        ("corgi://id:secret@a:1?scope=a", "incomplete"),
        ("corgi://id:secret@a:1?token_file=token", "both a token and a user"),
    ],
)
def test_unusable_settings_are_refused(url, cause):
    with pytest.raises(CorgiError, match=cause):
        resolve(url)


def test_client_credentials_grant():
    with IdentityProvider() as provider:
        assert corgi.ClientCredentials(provider.token_url, "a:b", SECRET, scope="read")().count(".") == 2
        assert provider.last_form == {"grant_type": "client_credentials", "scope": "read"}
        with pytest.raises(CorgiError, match=r"invalid_client.*authentication-failed"):
            corgi.ClientCredentials(provider.token_url, "a", "wrong")()
        provider.responses["/token"] = (307, {"Location": f"{provider.issuer}/elsewhere"}, b"")
        with pytest.raises(CorgiError, match=r"status 307.*unreachable"):
            corgi.ClientCredentials(provider.token_url, "a", SECRET)()
        assert provider.requests["/elsewhere"] == 0
    assert "s/cret" not in repr(CLIENT)


async def test_connections_share_one_request():
    asked = []

    async def source():
        asked.append(None)
        return "first"

    tokens = TokenCache(source)
    assert await asyncio.gather(*[tokens.current() for _ in range(3)]) == ["first"] * 3
    assert len(asked) == 1


async def test_source_is_asked_while_handlers_occupy_the_default_executor(monkeypatch):
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    may_end = threading.Event()
    handler = loop.run_in_executor(None, may_end.wait, PATIENCE_S)
    try:
        assert await TokenCache(lambda: "token").current() == "token"
    finally:
        may_end.set()
        await handler


async def test_last_token_is_used_while_the_source_fails_until_it_expires(monkeypatch):
    monkeypatch.setattr(token_cache, "RETRY_S", 0)
    monkeypatch.setattr(token_cache, "RENEWAL_SHARE", 0)
    monkeypatch.setattr(token_cache, "LOGIN_PATIENCE_S", None)
    issued = ["second", "first"]
    tokens = TokenCache(issued.pop)
    tokens.accepted(await tokens.current(), 3_600_000)
    assert await tokens.current() == "second"
    assert await tokens.current() == "second"
    tokens.accepted("second", 1)
    await asyncio.sleep(0.01)
    with pytest.raises(CorgiError, match=r"callback failed.*unreachable"):
        await tokens.current()
    issued.append("third")
    assert await tokens.current() == "third"


@pytest.mark.parametrize(("lifetime_ms", "code"), [(0, "authentication-failed"), (60_000, "unreachable")])
async def test_refusal_is_final_for_a_token_of_corgi(lifetime_ms, code):
    tokens = TokenCache(lambda: "token")
    tokens.accepted(await tokens.current(), lifetime_ms)
    assert tokens.for_redial(CorgiError("authentication-failed", "the token was revoked")).code == code


@pytest.mark.parametrize("refuser", ["node", "provider"])
async def test_refused_client_asks_less_and_less_often(monkeypatch, refuser):
    """For example, its subject is locked out, or its secret is wrong."""
    monkeypatch.setattr(token_cache.random, "uniform", max)
    monkeypatch.setattr(token_cache, "LOGIN_PATIENCE_S", None)
    clock = SimpleNamespace(now=0.0)
    asked_at = []

    def source():
        asked_at.append(clock.now)
        if refuser == "provider" and clock.now < 200:
            raise CorgiError("authentication-failed")
        return f"token {clock.now}"

    tokens = TokenCache(source)
    tokens._loop = SimpleNamespace(time=lambda: clock.now, create_task=asyncio.create_task)
    for second in range(250):
        clock.now = second
        with contextlib.suppress(CorgiError):
            await tokens.current()
    assert asked_at == [0, 1, 3, 7, 15, 31, 63, 123, 183, 243]
    tokens.accepted(await tokens.current(), 10_000)
    for second in (254, 255):
        clock.now = second
        await tokens.current()
    assert asked_at[-2:] == [254, 255]


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (CorgiError("unreachable"), [0, 2, 6, 14, 30, 60, 90]),
        (retry_after.BusyError(URL, 45), [0, 45, 90]),
    ],
)
async def test_client_backs_off_from_a_provider_in_trouble(monkeypatch, error, expected):
    monkeypatch.setattr(token_cache.random, "uniform", max)
    clock = SimpleNamespace(now=0.0)
    asked_at = []

    def source():
        asked_at.append(clock.now)
        raise error

    tokens = TokenCache(source)
    tokens._loop = SimpleNamespace(time=lambda: clock.now, create_task=asyncio.create_task)
    for second in range(100):
        clock.now = second
        tokens.refused()
        with pytest.raises(CorgiError, match="unreachable"):
            await tokens.current()
    assert asked_at == expected


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("120", 120),
        ("Sun, 06 Nov 1994 08:50:07 GMT", 30),
        ("Sun Nov  6 08:50:07 1994", 30),
        ("Sun, 06 Nov 1994 08:00:00 GMT", 0),
        ("9" * 400, retry_after.PAUSE_S_MAX),
        ("Sun, 06 Nov 99999999999 08:50:07 GMT", 0),
        ("-1", 0),
        ("nan", 0),
        ("", 0),
    ],
    ids=lambda value: str(value)[:30],
)
def test_retry_after_is_seconds_or_a_date(header, seconds):
    pauses = {retry_after.requested_pause_s(header, "Sun, 06 Nov 1994 08:49:37 GMT") for _ in range(5)}
    assert seconds <= min(pauses) <= max(pauses) <= 1.5 * seconds
    assert len(pauses) > 1 or not seconds


def test_clients_of_a_process_share_the_pause_that_a_provider_requests(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(retry_after, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(token_sources, "_pauses", {})
    with IdentityProvider() as provider:
        provider.responses["/token"] = (429, {"Retry-After": "60"}, b"")
        for clock.now in (0, 59):
            with pytest.raises(CorgiError, match=r"is busy.*unreachable"):
                corgi.ClientCredentials(provider.token_url, "a", SECRET)()
        assert provider.requests["/token"] == 1
        provider.responses.clear()
        clock.now = 91
        assert corgi.ClientCredentials(provider.token_url, "a", SECRET)()


@pytest.mark.parametrize("start", [b"HTTP/1.1 200 OK\r\nX-Slow: ", b"HTTP/1.1 200 OK\r\n\r\n"], ids=["header", "body"])
def test_deadline_covers_a_response_that_trickles(monkeypatch, start):
    monkeypatch.setattr(provider_http, "TIMEOUT_S", 0.1)

    def trickle(server):
        """Return whether the client has hung up."""
        with server.accept()[0] as connection:
            try:
                connection.sendall(start)
                for _ in range(int(PATIENCE_S / 0.01)):
                    connection.sendall(b" ")
                    if select.select([connection], [], [], 0.01)[0] and not connection.recv(4096):
                        return True
            except ConnectionError:
                return True
        return False

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        server.settimeout(PATIENCE_S)
        has_hung_up = pool.submit(trickle, server)
        with pytest.raises(CorgiError, match=r"timed out.*unreachable"):
            provider_http.request_json(f"http://127.0.0.1:{server.getsockname()[1]}")
        assert has_hung_up.result()
