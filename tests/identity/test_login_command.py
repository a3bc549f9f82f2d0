"""``corgi login`` and ``corgi logout``: the device flow, the saved login, and the commands that use it."""

import asyncio
import contextlib
import json
import stat
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest
from device_provider import CLIENT, USER_CODE, DeviceProvider

import corgi
from corgi.base.errors import CorgiError
from corgi.cli.access import device_flow
from corgi.cli.connection import endpoint_of
from corgi.cli.main import main
from corgi.client.transport import login_files as files_module
from corgi.client.transport import saved_login, token_cache
from corgi.client.transport.endpoint import login_files, resolve
from corgi.client.transport.saved_login import SavedLogin
from identity_provider import PASSWORD, node_for
from waiting import PATIENCE_S, eventually

SERVERS = "a.invalid:1,b.invalid:1"  # never connected to


@pytest.fixture(scope="module")
def running_provider():
    with DeviceProvider() as running:
        yield running


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, running_provider):
    with node_for(running_provider, tmp_path_factory.mktemp("login")) as running:
        yield running


@pytest.fixture
def provider(running_provider, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    running_provider.reset()
    return running_provider


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    """The pauses of the device flow, which pass in no time."""
    pauses = []
    monkeypatch.setattr(device_flow, "sleep", pauses.append)
    monkeypatch.setattr(device_flow, "monotonic", lambda: sum(pauses))
    return pauses


@pytest.fixture
def command(capsys):
    def run(*words):
        code = main([str(word) for word in words])
        output = capsys.readouterr()
        return code, output.out + output.err

    return run


@pytest.fixture
def profile(cluster, provider, tmp_path, monkeypatch):
    """The selected profile. It names the provider."""
    path = tmp_path / "prod.toml"
    path.write_text(f'servers = "{cluster.native}"\nlogin_issuer = "{provider.issuer}"\nlogin_client_id = "{CLIENT}"\n')
    monkeypatch.setenv("CORGI_PROFILE", str(path))
    return path


def approved(provider, client=CLIENT):
    return device_flow.log_in(device_flow.Provider(provider.issuer, client, "openid", ""), lambda *_: None)


def saved(provider, age_s=0):
    """Save a login for SERVERS."""
    session = approved(provider)
    files = login_files(resolve(SERVERS))
    files.create_folder()
    files.write(files.tokens, asdict(replace(session, issued_at=session.issued_at - age_s)))
    return SavedLogin(files)


def edit_saved(**changes):
    files = login_files(endpoint_of(None))
    with files.locked():
        files.write(files.tokens, files.read(files.tokens) | changes)


def test_polls_follow_the_interval_and_slow_down(provider, pauses):
    provider.codes = {"interval": "2"}
    provider.polls = ["authorization_pending", "slow_down", "authorization_pending", "down"]
    assert approved(provider).refresh_token in provider.refresh_tokens
    assert pauses == [2, 2, 7, 7, 14]


def test_polls_follow_retry_after(provider, pauses):
    provider.polls = ["busy", "authorization_pending"]
    approved(provider)
    assert pauses[::2] == [5, 10]
    assert 60 <= pauses[1] <= 90


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"polls": ["access_denied"]}, "was denied"),
        ({"polls": ["expired_token"]}, "code expired"),
        ({"polls": ["authorization_pending"] * 3, "codes": {"expires_in": 12}}, "code expired"),
        ({"polls": ["down"] * 3, "codes": {"expires_in": 12}}, "status 503"),
        ({"polls": ["invalid_scope"]}, "refused the login.*invalid_scope"),
        ({"codes": {"device_code": 7}}, "no code"),
        ({"codes": {"verification_uri": "javascript:alert(1)"}}, "verification_uri must be an https"),
        ({"metadata": {"issuer": "https://other.invalid"}}, "names another issuer"),
        ({"metadata": {"device_authorization_endpoint": None}}, "no device_authorization_endpoint"),
        ({"metadata": {"token_endpoint": "http://other.invalid"}}, "token_endpoint must be an https"),
        ({"is_down": True}, "status 503"),
    ],
)
def test_failed_flow_gives_its_cause(provider, changes, cause):
    vars(provider).update(changes)
    with pytest.raises(CorgiError, match=cause):
        approved(provider)


def test_provider_text_has_no_control_characters(provider, command):
    provider.codes = {"user_code": "A\x1b[2J\nB", "verification_uri_complete": f"{provider.issuer}/\x9b\u202e"}
    provider.polls = ["access_denied"]
    code, text = command("login", "-c", SERVERS, "--issuer", provider.issuer, "--client-id", CLIENT)
    assert code == 4
    assert [line.isprintable() for line in text.split("\n")[:-1]] == [True] * 4


def test_login_needs_a_provider(provider, command):
    assert "--issuer and --client-id" in command("login", "-c", SERVERS)[1]
    assert "invalid_client" in command("login", "-c", SERVERS, "--issuer", provider.issuer, "--client-id", "other")[1]


def test_login_is_only_for_its_addresses_and_tls_settings(provider, monkeypatch):
    login = saved(provider)
    assert endpoint_of("b.invalid:1,a.invalid:1").token_source == login
    assert resolve(endpoint_of(SERVERS).url()).token_source == login
    for other in ("a.invalid:1", f"{SERVERS},c.invalid:1", f"corgis://{SERVERS}", f"corgi://{SERVERS}?token=own"):
        assert endpoint_of(other).token_source is None
    monkeypatch.setenv("CORGI_CLUSTER", SERVERS)
    assert resolve().token_source == login
    assert resolve(user="admin", password="own").token_source is None


def test_program_that_gives_only_addresses_stays_anonymous(provider):
    """The gateway connects like this for a caller without credentials."""
    saved(provider)
    assert resolve(SERVERS).token_source is None


def test_concurrent_renewals_use_the_refresh_token_once(provider, monkeypatch):
    login = saved(provider, age_s=400)
    contenders = set()
    all_contend = threading.Event()
    try_lock = files_module._try_lock

    def contend(descriptor):
        contenders.add(threading.get_ident())
        if len(contenders) == 3:
            all_contend.set()
        return try_lock(descriptor)

    monkeypatch.setattr(files_module, "_try_lock", contend)
    provider.on_refresh = lambda: all_contend.wait(PATIENCE_S)
    with ThreadPoolExecutor(3) as pool:
        tokens = set(pool.map(lambda _: login(), range(3)))
    assert (len(tokens), provider.requests["refresh_token"]) == (1, 1)
    assert provider.refresh_tokens == {login.files.read(login.files.tokens)["refresh_token"]}


def test_outage_of_the_provider_keeps_the_login(provider):
    login = saved(provider, age_s=400)
    provider.is_down = True
    assert login()
    provider.is_down = False
    login = saved(provider, age_s=700)
    provider.is_down = True
    with pytest.raises(CorgiError, match="unreachable"):
        login()
    provider.is_down = False
    assert login()


@pytest.mark.parametrize(("age_s", "headers"), [(400, {}), (400, {"Retry-After": "60"}), (700, {"Retry-After": "60"})])
def test_commands_share_the_pause_after_a_failed_renewal(provider, monkeypatch, age_s, headers):
    login = saved(provider, age_s)
    clock = SimpleNamespace(now=time.time())
    monkeypatch.setattr(saved_login, "time", SimpleNamespace(time=lambda: clock.now))
    provider.responses["/token"] = (429, headers, b"")
    for _ in range(3):
        with contextlib.suppress(CorgiError):
            SavedLogin(login.files)()
    assert provider.requests["/token"] == 1
    provider.responses.clear()
    clock.now += 91
    login()
    assert provider.requests["refresh_token"] == 1


def test_error_does_not_quote_the_refresh_token(provider):
    login = saved(provider, age_s=provider.lifetime_s)
    [token] = provider.refresh_tokens
    refusal = {"error": "invalid_request", "error_description": f"Invalid refresh token: {token}"}
    provider.responses["/token"] = (400, {}, json.dumps(refusal).encode())
    with pytest.raises(CorgiError, match="Invalid refresh token") as refused:
        login()
    assert token not in str(refused.value)


def test_ended_login_asks_the_provider_once(provider):
    login = saved(provider, age_s=400)
    provider.refresh_tokens.clear()
    for _ in range(2):
        with pytest.raises(CorgiError, match="has expired; run corgi login"):
            login()
    assert provider.requests["refresh_token"] == 1


@pytest.mark.parametrize("content", ["", "[]", '{"client_id": 1}'])
def test_damaged_login_is_reported_and_can_be_deleted(provider, command, content):
    login = saved(provider)
    login.files.tokens.write_text(content)
    with pytest.raises(CorgiError, match="damaged; run corgi login"):
        login()
    assert command("logout", "-c", SERVERS)[0] == 0
    assert not login.files.has_tokens()


@pytest.mark.parametrize("is_folder", [False, True])
def test_login_that_others_can_read_is_refused_and_can_be_revoked(provider, command, is_folder):
    login = saved(provider)
    (login.files.tokens.parent if is_folder else login.files.tokens).chmod(0o750)
    with pytest.raises(CorgiError, match="other users have access"):
        login()
    assert command("logout", "-c", SERVERS, "-o", "json") == (0, '{"deleted": true, "revoked": true}\n')
    assert not provider.refresh_tokens


@pytest.mark.parametrize(("trouble", "exit_code"), [("outage", 1), ("no revocation", 0)])
def test_logout_deletes_a_login_that_it_cannot_revoke(provider, command, trouble, exit_code):
    provider.metadata = {} if trouble == "outage" else {"revocation_endpoint": None}
    login = saved(provider)
    provider.is_down = True
    code, text = command("logout", "-c", SERVERS)
    assert (code, "warning" in text, login.files.has_tokens()) == (exit_code, True, False)


@pytest.mark.long
def test_commands_use_the_login_until_the_logout(cluster, provider, command, monkeypatch):
    monkeypatch.setenv("CORGI_CLUSTER", cluster.native)
    code, text = command("login", "--issuer", provider.issuer, "--client-id", CLIENT, "--audience", "corgi")
    assert (code, USER_CODE in text, "as ada" in text, "no roles" in text) == (0, True, True, True)
    tokens = login_files(endpoint_of(None)).tokens
    assert [stat.S_IMODE(path.stat().st_mode) for path in (tokens, tokens.parent)] == [0o600, 0o700]

    def user(*options):
        return json.loads(command("user", "whoami", "-o", "json", *options)[1])["user"]

    assert user() == "oidc:corp:user:ada"
    assert user("--user", "admin", "--password", PASSWORD) == "admin"
    assert command("logout")[0] == 0
    assert not provider.refresh_tokens
    assert command("topic", "list")[0] == 4
    provider.person = "bob"
    assert command("login")[0] == 0
    assert (user(), provider.device_form["audience"]) == ("oidc:corp:user:bob", "corgi")
    assert "--client-id" in command("login", "--issuer", f"{provider.issuer}/other")[1]


@pytest.mark.long
@pytest.mark.usefixtures("profile")
def test_unusable_login_says_what_to_do(provider, command):
    def error():
        code, text = command("topic", "list")
        assert code != 0
        return text

    assert "not logged in to this cluster; run corgi login" in error()
    provider.tokens = {"access_token": provider.token("ada", aud="shop")}
    assert "audience 'shop'" in command("login")[1]
    assert "not logged in" in error()
    provider.tokens = {"refresh_token": None}
    assert "offline_access" in command("login")[1]
    edit_saved(access_token=provider.token("ada", exp=1))
    assert "run corgi login" in error()
    edit_saved(issued_at=0)
    assert "has expired; run corgi login" in error()


@pytest.mark.long
@pytest.mark.usefixtures("profile")
def test_another_cluster_at_the_same_address_gets_no_token(command, monkeypatch):
    assert command("login")[0] == 0
    edit_saved(cluster="0" * 32)
    presented = []
    monkeypatch.setattr(SavedLogin, "__call__", presented.append)
    text = command("topic", "list")[1]
    assert ("wrong-cluster" in text, "run corgi login" in text, presented) == (True, True, [])


@pytest.mark.long
async def test_running_client_renews_the_login(profile, provider, command, monkeypatch, caplog):
    monkeypatch.setattr(token_cache, "RENEWAL_SHARE", 0.0001)
    monkeypatch.setattr(token_cache, "RETRY_S", 0.05)
    assert (await asyncio.to_thread(command, "login"))[0] == 0
    async with corgi.connect(profile=profile) as mq:
        first = (await mq.whoami()).person
        monkeypatch.setattr(saved_login, "RENEWAL_SHARE", 0.0001)

        async def is_renewed():
            return (await mq.whoami()).person != first

        await eventually(is_renewed)
        await asyncio.to_thread(edit_saved, cluster="0" * 32)
        await eventually(lambda: "another cluster; run corgi login" in caplog.text)
