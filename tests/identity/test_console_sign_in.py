"""Signing in to the console with a provider, against a node process."""

import asyncio
import contextlib
import html
import itertools
import os
import subprocess
import sys
import time
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest
from sign_in_provider import CONFIDENTIAL_CLIENT, PUBLIC_CLIENT, SignInProvider

import corgi
from corgi.base.errors import CorgiError
from corgi.client.transport import renewal_claims
from corgi.client.transport.renewal_claims import claim_renewal
from corgi.gateway import pool
from corgi.gateway.console import logins, monitor
from corgi.gateway.console.sign_in import attempts, claims, provider_sessions, renewals
from corgi.gateway.console.sign_in import provider as provider_client
from corgi.gateway.options import GatewayOptions, SignInOptions
from corgi.integration import resolve
from gateway.browser_support import browser_page
from gateway.console_support import hidden_fields, link, page_with, submit
from gateway.gateway_support import gateway_for, http_client
from identity_provider import PASSWORD, SECRET, node_for, rsa_key
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

_numbers = itertools.count(1)
DISCOVERY = "/.well-known/openid-configuration"


@pytest.fixture(scope="module")
def running_provider():
    with SignInProvider() as running:
        yield running


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, running_provider):
    with node_for(running_provider, tmp_path_factory.mktemp("sign-in")) as running:
        with corgi.connect_sync(running.native, user="admin", password=PASSWORD) as mq:
            mq.users.add("oidc:corp:group:ops", admin=True)
            mq.topics.create("orders", partitions=1)
        yield running


@pytest.fixture
def provider(running_provider, cluster, caplog):
    """Signs in a new member of the group ops. No code or token may reach the log."""
    running_provider.reset(f"person-{next(_numbers)}")
    running_provider.groups[running_provider.subject] = ["ops"]
    yield running_provider
    log = "\n".join(record.getMessage() for record in caplog.get_records("call") if record.name.startswith("corgi"))
    assert not [secret for secret in running_provider.issued if secret in log]


@pytest.fixture(autouse=True)
def patient_gateway(monkeypatch):
    """On a slow machine, a gateway would renew without its claim, or find no node in time."""
    monkeypatch.setattr(pool, "CONNECT_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr(claims, "TOTAL_S", PATIENCE_S)
    monkeypatch.setattr(renewal_claims, "NODE_S", PATIENCE_S)


@pytest.fixture
async def admin(cluster):
    async with corgi.connect(cluster.native, user="admin", password=PASSWORD) as mq:
        yield mq


@pytest.fixture
def console(cluster, provider):
    """Starts a gateway, and yields a browser for it."""

    @contextlib.asynccontextmanager
    async def start(client_id=PUBLIC_CLIENT, root_path="", **settings):
        options = SignInOptions(provider.issuer, client_id, **settings)
        async with gateway_for(cluster.native, sign_in=options, root_path=root_path) as (_, http):
            yield http

    return start


@pytest.fixture
async def http(console):
    async with console() as browser:
        yield browser


async def begin(http, destination="/topics") -> dict[str, str]:
    """Return the authorization request."""
    response = await http.get("/login/start", params={"next": destination})
    assert response.status_code == 303, response.text
    return dict(parse_qsl(urlsplit(response.headers["location"]).query))


async def sign_in(http, provider, destination="/topics", **changes) -> httpx.Response:
    """Return the response of the callback. ``changes`` alter its parameters, and None removes one."""
    parameters = provider.approve(await begin(http, destination)) | changes
    present = {name: value for name, value in parameters.items() if value is not None}
    return await http.get("/login/callback", params=present, headers={"sec-fetch-site": "cross-site"})


async def sign_in_with_renewal_due(http, provider, **claims) -> None:
    provider.grant = {"expires_in": 0}
    provider.access_claims = claims
    assert (await sign_in(http, provider)).status_code == 303
    provider.grant = {}
    provider.access_claims = {}


async def is_signed_in(http) -> bool:
    response = await http.get("/topics")
    assert response.status_code in (200, 303), response.text
    return response.status_code == 200


async def until_signed_out(http) -> None:
    async def is_signed_out() -> bool:
        return (await http.get("/topics")).status_code == 303

    await eventually(is_signed_out)


async def assert_refused(http, provider, response, cause) -> None:
    text = html.unescape(response.text)
    assert response.status_code >= 400
    assert cause in text
    assert "What to do: " in text
    assert not [secret for secret in provider.issued if secret in text]
    assert not await is_signed_in(http)


async def test_person_signs_in_and_sees_which_claim_gave_which_role(http, provider):
    provider.access_claims = {"preferred_username": "Ada <b>"}
    login = await http.get("/topic?name=orders", follow_redirects=True)
    start = await http.get(link(login.text, "/login/start"))
    assert start.headers["location"].startswith(f"{provider.issuer}/authorize?")
    request = dict(parse_qsl(urlsplit(start.headers["location"]).query))
    assert request["redirect_uri"] == str(http.base_url.join("/login/callback"))
    assert request["scope"] == "openid profile"

    callback = await http.get("/login/callback", params=provider.approve(request))
    assert callback.headers["location"] == "/topic?name=orders"
    assert all("HttpOnly" in cookie and "SameSite=lax" in cookie for cookie in callback.headers.get_list("set-cookie"))
    page = await page_with(http, "/access", "Your claims and their roles")
    assert "You are Ada &lt;b&gt;, an administrator" in page
    assert 'groups = "ops"</td><td class="mono">oidc:corp:group:ops</td><td><span class="tag">admin' in html.unescape(
        page
    )
    await page_with(http, "/topics", ">Ada &lt;b&gt;</a>")


@pytest.mark.parametrize("method", ["client_secret_basic", "client_secret_post"])
async def test_confidential_client_reads_its_secret_for_each_use(console, provider, tmp_path, method):
    provider.discovery = {"token_endpoint_auth_methods_supported": [method]}
    secret_file = tmp_path / "secret"
    secret_file.write_text("an old secret")
    async with console(CONFIDENTIAL_CLIENT, client_secret_file=secret_file, scope="api", audience="mq") as http:
        request = await begin(http)
        assert (request["scope"], request["audience"]) == ("openid api", "mq")
        await assert_refused(http, provider, await sign_in(http, provider), "--sign-in-client-secret-file")
        secret_file.write_text(f"{SECRET}\n")
        await sign_in(http, provider)
        assert await is_signed_in(http)


async def test_each_step_may_reach_another_gateway_under_a_prefix(console, provider):
    uri = "https://mq.example.com/corgi/login/callback"
    async with console(root_path="/corgi", redirect_uri=uri) as first:
        request = await begin(first)
    assert request["redirect_uri"] == uri
    async with console(root_path="/corgi", redirect_uri=uri) as second:
        second.cookies = first.cookies
        provider.grant = {"expires_in": 0}
        callback = await second.get("/login/callback", params=provider.approve(request))
    assert callback.headers["location"] == "/corgi/topics"
    assert all("Path=/corgi;" in cookie for cookie in callback.headers.get_list("set-cookie"))
    async with console(root_path="/corgi") as third:
        third.cookies = second.cookies
        assert await is_signed_in(third)
        assert provider.refreshes == 1
        assert (await begin(third))["redirect_uri"] == f"{third.base_url}login/callback"


async def test_sign_in_leads_to_no_other_site(http, provider):
    for destination in [
        "https://evil.example/",
        "//evil.example",
        "/\\evil.example",
        "/\t/evil.example",
        "/" + "a" * 5000,
    ]:
        assert (await sign_in(http, provider, destination)).headers["location"] == "/"


async def test_response_must_belong_to_this_browser_and_this_issuer(http, provider):
    cases = [
        ({"state": None}, "did not begin in this browser"),
        ({"state": "0" * 32}, "did not begin in this browser"),
        ({"iss": "https://evil.example"}, "does not name the configured issuer"),
        ({"iss": None}, "does not name the configured issuer"),
        ({"code": None}, "has no authorization code"),
        ({"code": None, "error": "access_denied", "error_description": "<b>No</b>"}, "access_denied: <b>No</b>"),
    ]
    for changes, cause in cases:
        response = await sign_in(http, provider, **changes)
        assert "<b>" not in response.text
        await assert_refused(http, provider, response, cause)
    parameters = provider.approve(await begin(http))
    forged = parameters | {"state": parameters["state"][:-1] + "x"}
    await assert_refused(http, provider, await http.get("/login/callback", params=forged), "did not begin")
    async with http_client(str(http.base_url)) as victim:
        await assert_refused(victim, provider, await victim.get("/login/callback", params=parameters), "did not begin")
        injected = await sign_in(victim, provider, code=provider.approve(await begin(http))["code"])
        await assert_refused(victim, provider, injected, "invalid_grant")
    assert (await http.get("/login/callback", params=parameters)).status_code == 303
    assert (await http.get("/login/callback", params=parameters)).status_code == 403


async def test_provider_need_not_name_itself_unless_it_promises_to(http, provider):
    provider.discovery = {"authorization_response_iss_parameter_supported": None}
    await assert_refused(http, provider, await sign_in(http, provider, iss="https://evil.example"), "issuer")
    assert (await sign_in(http, provider, iss=None)).status_code == 303


async def test_id_token_is_refused_with_its_cause(http, provider):
    cases = [
        ({"iss": "https://evil.example"}, "issuer"),
        ({"aud": "another"}, "'aud'"),
        ({"aud": [PUBLIC_CLIENT, "another"]}, "several audiences"),
        ({"azp": "another"}, "'azp'"),
        ({"nonce": "another"}, "'nonce'"),
        ({"nonce": None}, "'nonce'"),
        ({"exp": 1}, "expired"),
        ({"exp": None}, "'exp'"),
    ]
    for provider.id_claims, cause in cases:
        await assert_refused(http, provider, await sign_in(http, provider), cause)
    provider.id_claims = {}
    provider.id_key = rsa_key(1)
    await assert_refused(http, provider, await sign_in(http, provider), "signature")
    provider.grant = {"id_token": None}
    await assert_refused(http, provider, await sign_in(http, provider), "no ID token")


async def test_unusable_access_token_is_explained(http, provider):
    provider.access_claims = {"aud": "account"}
    await assert_refused(http, provider, await sign_in(http, provider), "the cluster refused your token")
    provider.access_claims = {"padding": "x" * 16_384}
    await assert_refused(http, provider, await sign_in(http, provider), "the limit is 16384")
    provider.grant = {"access_token": "opaque"}
    await assert_refused(http, provider, await sign_in(http, provider), "--sign-in-audience")


async def test_discovery_document_is_checked(http, provider):
    cases = [
        ({"issuer": "https://evil.example"}, "names another issuer"),
        ({"token_endpoint": None}, "token_endpoint"),
        ({"authorization_endpoint": "javascript:alert(1)"}, "must be an https:// URL"),
        ({"authorization_endpoint": f"{provider.issuer}/a\r\nb"}, "unsafe endpoint"),
    ]
    for provider.discovery, cause in cases:
        await assert_refused(http, provider, await http.get("/login/start"), cause)
    provider.responses[DISCOVERY] = (302, {"Location": f"{provider.issuer}/keys"}, b"")
    await assert_refused(http, provider, await http.get("/login/start"), "status 302")


async def test_several_tabs_sign_in_and_their_cookies_are_bounded(http, provider):
    requests = [await begin(http, f"/topics?q={number}") for number in range(attempts.ATTEMPTS_MAX + 2)]
    assert len([name for name in http.cookies if "attempt" in name]) == attempts.ATTEMPTS_MAX
    callback = await http.get("/login/callback", params=provider.approve(requests[-2]))
    assert callback.headers["location"] == f"/topics?q={attempts.ATTEMPTS_MAX}"


async def test_large_token_is_split_and_leaves_no_pieces(http, provider):
    await sign_in_with_renewal_due(http, provider, padding="x" * 11_000)
    assert max(len(name) + len(value) for name, value in http.cookies.items()) < 4_000
    assert (await http.get("/v1/topics")).status_code == 200
    assert await is_signed_in(http)
    assert sorted(http.cookies) == ["corgi_csrf", "corgi_renewal", "corgi_session"]


@pytest.mark.parametrize("rotates", [True, False])
async def test_renewals_keep_open_forms_and_the_history(http, provider, monkeypatch, rotates):
    monitors = []

    def record(polled: monitor.Monitor) -> None:
        monitors.append(polled)

    monkeypatch.setattr(monitor.Monitor, "poll", record)
    provider.rotates = rotates
    provider.grant = {"expires_in": 0}
    await sign_in(http, provider)
    form = hidden_fields((await http.get("/topics")).text)
    assert await is_signed_in(http)
    assert (await http.post("/topics", data={"name": provider.subject})).status_code == 403
    assert (await http.post("/topics", data=form | {"name": provider.subject})).status_code == 303
    assert provider.refreshes == 3
    assert len(set(monitors)) == 1
    assert monitors[0].credentials.token == http.cookies["corgi_session"]


async def test_session_id_with_another_token_gets_none_of_its_cached_data(http, provider, monkeypatch):
    monkeypatch.setattr("corgi.gateway.console.routes.IDENTITY_WAIT_S", PATIENCE_S)  # or the page is shown as loading
    await sign_in(http, provider)
    await page_with(http, "/topics", "orders")
    stolen = http.cookies[provider_sessions.RENEWAL_COOKIE].split(":")
    token = provider.token("somebody-else")
    renewal = ":".join([provider_sessions._digest(token), *stolen[1:]])
    cookies = {"corgi_session": token, provider_sessions.RENEWAL_COOKIE: renewal}
    async with http_client(str(http.base_url), cookies=cookies) as other:
        response = await other.get("/topics")
    assert response.status_code == 403
    assert "orders" not in response.text


async def test_concurrent_and_late_requests_share_one_renewal(http, provider):
    await sign_in_with_renewal_due(http, provider)
    async with http_client(str(http.base_url), cookies=httpx.Cookies(http.cookies)) as late:
        assert all(await asyncio.gather(*[is_signed_in(http) for _ in range(5)]))
        assert await is_signed_in(late)
        assert late.cookies["corgi_session"] == http.cookies["corgi_session"]
    assert provider.refreshes == 1


async def test_gateway_that_loses_a_renewal_serves_the_page_and_keeps_the_cookies(console, http, provider):
    await sign_in_with_renewal_due(http, provider)
    async with console() as other:
        other.cookies = httpx.Cookies(http.cookies)
        assert await is_signed_in(http)
        response = await other.get("/topics")
    assert provider.refreshes == 1
    assert response.status_code == 200
    assert "set-cookie" not in response.headers


async def test_two_gateways_renew_an_expired_session_once(console, http, provider, monkeypatch):
    """As when a laptop wakes with two tabs. A provider may take a second use of a refresh token for theft."""
    monkeypatch.setattr(logins, "OTHER_RENEWAL_S", 0.01)
    provider.grant = {"expires_in": 0}
    await sign_in(http, provider)
    provider.access_claims = {"exp": 1}
    await http.get("/topics")
    provider.grant, provider.access_claims, provider.refreshes = {}, {}, 0
    async with console() as other:
        other.cookies = httpx.Cookies(http.cookies)
        responses = await asyncio.gather(http.get("/topics"), other.get("/topics"))
        (_, winner), (lost, loser) = sorted(
            zip(responses, (http, other), strict=True), key=lambda one: one[0].status_code
        )
        assert (lost.status_code, lost.headers["location"]) == (303, "/topics")
        loser.cookies = httpx.Cookies(winner.cookies)
        assert await is_signed_in(http)
        assert await is_signed_in(other)
    assert provider.refreshes == 1


async def test_form_that_waits_for_another_gateways_renewal_is_reported_as_lost(console, http, provider, monkeypatch):
    monkeypatch.setattr(logins, "OTHER_RENEWAL_S", 0.01)
    provider.grant = {"expires_in": 0}
    await sign_in(http, provider)
    provider.access_claims = {"exp": 1}
    await http.get("/topics")
    provider.grant, provider.access_claims = {}, {}
    async with console() as other:
        other.cookies = httpx.Cookies(http.cookies)
        form = hidden_fields((await http.get("/topics")).text)
        response = await other.post("/topics", data={"csrf": form["csrf"]})
    assert (response.status_code, response.headers["location"]) == (303, "/topics")
    assert "again" in response.cookies.get("corgi_notice", "")


async def test_renewal_without_a_claim_is_logged(http, provider, monkeypatch, caplog):
    async def refuse(*_):
        raise CorgiError("unreachable")

    monkeypatch.setattr(claims, "claim_renewal", refuse)
    await sign_in_with_renewal_due(http, provider)
    assert await is_signed_in(http)
    assert provider.refreshes == 1
    assert "without a claim" in caplog.text


async def test_claim_needs_a_signed_token(cluster, provider):
    async def claim(token, gateway):
        return await claim_renewal(resolve(cluster.native), token, provider.subject.encode(), gateway, 600)

    with pytest.raises(CorgiError, match="not a signed JWT"):
        await claim("made-up", b"stranger")
    expired = provider.token("ada", exp=1)
    assert [await claim(expired, gateway) for gateway in (b"first", b"second", b"first")] == [True, False, True]


async def test_other_gateway_renews_after_a_failed_renewal(console, http, provider):
    await sign_in_with_renewal_due(http, provider)
    provider.is_down = True
    assert await is_signed_in(http)
    provider.is_down = False
    async with console() as other:
        other.cookies = httpx.Cookies(http.cookies)
        assert await is_signed_in(other)
    assert provider.refreshes == 1


async def test_session_ends_with_its_token_and_resumes_when_the_provider_is_back(http, provider, monkeypatch):
    monkeypatch.setattr(renewals, "FAILURE_S", 0.0)
    provider.grant = {"expires_in": 0}
    await sign_in(http, provider)
    provider.access_claims = {"exp": time.time() + 1}
    await http.get("/topics")
    provider.is_down = True
    await until_signed_out(http)
    assert "could not be renewed, because the identity provider is not available" in (await http.get("/login")).text
    provider.is_down = False
    provider.access_claims = {}
    await eventually(lambda: is_signed_in(http))


async def test_session_is_not_renewed_without_a_refresh_token_or_after_eight_hours(http, provider):
    provider.grant = {"expires_in": 0, "refresh_token": None}
    await sign_in(http, provider)
    assert await is_signed_in(http)
    assert provider.refreshes == 0
    session = provider_sessions.ProviderSession.begin(provider_client.Tokens("access", "refresh", 300), now=0)
    assert [session.is_due(now) for now in (149, 150, 8 * 3_600 - 1, 8 * 3_600)] == [False, True, True, False]


async def test_lockout_ends_a_console_session(http, provider, admin):
    provider.grant = {"expires_in": 0}
    await sign_in(http, provider)
    assert await is_signed_in(http)
    await admin.users.lock_out(f"oidc:corp:user:{provider.subject}")
    await until_signed_out(http)
    await assert_refused(http, provider, await sign_in(http, provider), "locked out")


@pytest.mark.parametrize("is_down", [False, True])
async def test_logging_out_deletes_the_cookies_and_revokes_the_refresh_token(http, provider, is_down):
    await sign_in(http, provider)
    form = hidden_fields((await http.get("/topics")).text)
    provider.is_down = is_down
    assert "You are logged out" in (await http.post("/logout", data=form, follow_redirects=True)).text
    assert list(http.cookies) == ["corgi_csrf"]
    assert (provider.subject in provider.refresh_tokens.values()) == is_down


async def test_person_without_rights_learns_what_to_ask_for(http, provider, admin):
    provider.groups[provider.subject] = ["interns"]
    await sign_in(http, provider)

    async def page_if(status: int) -> str:
        response = await http.get("/")
        return response.text if response.status_code == status else ""

    page = await eventually(lambda: page_if(403))
    assert f"corgi user add oidc:corp:user:{provider.subject} --monitor" in page
    assert "oidc:corp:group:interns" in page
    await admin.users.add(f"oidc:corp:user:{provider.subject}", monitor=True)
    assert "Overview" in await eventually(lambda: page_if(200))


async def test_local_user_logs_in_while_the_provider_is_down(console, provider):
    provider.is_down = True
    async with console() as http:
        response = await http.get("/login/start?next=/topics")
        await assert_refused(http, provider, response, "the identity provider is not available")
        assert 'action="/login?next=%2Ftopics"' in response.text
        assert (await submit(http, "/login?next=/topics", user="admin", password=PASSWORD)).url.path == "/topics"


async def test_console_obeys_retry_after(http, provider):
    provider.responses[DISCOVERY] = (429, {"Retry-After": "600"}, b"")
    await assert_refused(http, provider, await http.get("/login/start"), "is busy")
    provider.responses.clear()
    await assert_refused(http, provider, await http.get("/login/start"), "is busy")


async def test_calls_to_the_provider_are_limited_in_number_and_time(http, provider, monkeypatch):
    monkeypatch.setattr(provider_client, "CALLS_MAX", 0)
    await assert_refused(http, provider, await http.get("/login/start"), "too many requests")
    monkeypatch.setattr(provider_client, "CALLS_MAX", 1)
    request = await begin(http)
    monkeypatch.setattr(provider_client, "REQUESTS_PER_CALL", 0.001)
    with provider.lock:
        response = await http.get("/login/callback", params=provider.approve(request))
    await assert_refused(http, provider, response, "did not answer within")


async def test_damaged_renewal_cookie_leaves_only_the_access_token(http, provider):
    await sign_in_with_renewal_due(http, provider)
    renewal = http.cookies["corgi_renewal"]
    for damaged in ["x", "::::", f"0{renewal}", renewal.replace(":", ":;", 1)]:
        cookie = f"corgi_session={http.cookies['corgi_session']}; corgi_renewal={damaged}"
        assert (await http.get("/topics", headers={"cookie": cookie})).status_code == 200
    assert provider.refreshes == 0


async def test_wrong_settings_are_refused_at_the_start(console, tmp_path):
    with pytest.raises(CorgiError, match="https://"):
        SignInOptions("http://login.example.com", "console")
    with pytest.raises(CorgiError, match="an issuer and a client ID"):
        SignInOptions("https://login.example.com", "")
    options = SignInOptions("https://login.example.com", "console", redirect_uri="https://mq.example.com/")
    with pytest.raises(CorgiError, match="does not receive sign-ins"):
        GatewayOptions("127.0.0.1:1", sign_in=options)
    with pytest.raises(CorgiError, match="cannot be read"):
        async with console(client_secret_file=tmp_path / "missing"):
            pass


@pytest.mark.integration("chromium")
async def test_browser_signs_in_at_another_site_and_stays_through_renewals(console, provider, admin):
    provider.access_claims = {"preferred_username": "Ada", "padding": "x" * 6_000}
    provider.grant = {"expires_in": 0}
    async with browser_page() as page, console(root_path="/corgi") as http:
        page.set_default_timeout(PATIENCE_S * 1000)
        site = str(http.base_url).replace("127.0.0.1", "localhost")
        await page.goto(f"{site}topic?name=orders&live=1")
        await page.get_by_role("link", name="Sign in with 127.0.0.1").click()
        await page.get_by_role("button", name="Continue").click()
        await page.get_by_role("link", name="Ada", exact=True).wait_for()
        assert page.url == f"{site}topic?name=orders&live=1"
        provider.grant = {}

        await admin.publish("orders", "pudding")
        await page.get_by_text("pudding").wait_for()
        assert provider.refreshes > 1

        await page.get_by_role("button", name="Log out").click()
        await page.get_by_text("You are logged out").wait_for()
        assert [cookie["name"] for cookie in await page.context.cookies()] == ["corgi_csrf"]


def test_command_takes_its_settings_from_options_and_the_environment(cluster, provider):
    async def signs_in_at(url: str) -> bool:
        async with http_client(url) as http:
            await sign_in(http, provider)
            return await is_signed_in(http)

    settings = {"CORGI_SIGN_IN_ISSUER": provider.issuer, "CORGI_SIGN_IN_CLIENT_SECRET_FILE": ""}
    arguments = ["--cluster", cluster.native, "--listen", "127.0.0.1:0", "--sign-in-client-id", PUBLIC_CLIENT]
    command = [sys.executable, "-m", "corgi", "gateway", *arguments]
    with subprocess.Popen(command, env=os.environ | settings, stdout=subprocess.PIPE, text=True) as gateway:
        try:
            assert asyncio.run(signs_in_at(gateway.stdout.readline().strip()))
        finally:
            gateway.terminate()
