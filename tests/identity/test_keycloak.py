"""A real Keycloak, set up by the commands of its guide, serves every way to log in."""

import asyncio
import importlib
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest
from oauth_clients import librdkafka_producer

import corgi
from contrib import celery_tasks
from contrib.celery_support import worker
from corgi.server.ports import reserve_free
from gateway.browser_support import browser_page
from suites.requirements import CLIENTS, ROOT
from waiting import PATIENCE_S

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.integration("keycloak"),
    pytest.mark.timeout(1_800),
]

PAGE = ROOT / "docs" / "guides" / "operations" / "keycloak.md"
STARTUP_S = 900
LIFETIME_S = 10


class Guide:
    """The page's code blocks, with free ports in place of the usual ones."""

    def __init__(self, folder: Path, ports: tuple[int, ...]) -> None:
        self.folder = folder
        self._text = PAGE.read_text(encoding="utf-8")
        for usual, free in zip((8080, 7450, 9092, 7480), ports, strict=True):
            self._text = re.sub(rf"\b{usual}\b", str(free), self._text)
        self.keycloak, self.native, self.kafka = (f"127.0.0.1:{port}" for port in ports[:3])
        self.console = f"http://localhost:{ports[3]}"
        self.token_url = f"http://{self.keycloak}/realms/corp/protocol/openid-connect/token"
        self.service = f"corgi://billing:billing-secret@{self.native}?token_url={self.token_url}"
        self.environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(folder),
            "XDG_CONFIG_HOME": str(folder / "config"),
            "XDG_STATE_HOME": str(folder / "state"),
            "XDG_CACHE_HOME": str(folder / "cache"),
            "JAVA_OPTS_APPEND": "-XX:TieredStopAtLevel=1",
        }

    def blocks(self, heading: str) -> list[str]:
        section = self._text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
        return re.findall(r"^```\w+\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)

    def run(self, *blocks: str) -> str:
        with self.started("\n".join(blocks)) as process:
            output, _ = process.communicate(timeout=STARTUP_S)
        assert process.returncode == 0, output
        return output

    @contextmanager
    def started(self, script: str, output=subprocess.PIPE):
        options = {"cwd": self.folder, "env": self.environment, "stdout": output, "stderr": subprocess.STDOUT}
        with subprocess.Popen(["sh", "-ec", script], text=True, start_new_session=True, **options) as process:
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    @contextmanager
    def serving(self, name: str, script: str, ready: str):
        """Run a server until the block ends. ``ready`` is in its output once it has started."""
        log = self.folder / f"{name}.log"
        with log.open("w") as file, self.started(script, file) as process:
            for _ in range(STARTUP_S):
                if ready in log.read_text():
                    break
                with suppress(subprocess.TimeoutExpired):
                    assert process.wait(1) is None, log.read_text()
            yield


@pytest.fixture(scope="module")
def guide(tmp_path_factory):
    folder = tmp_path_factory.mktemp("keycloak")
    shutil.copytree(CLIENTS / "keycloak", folder / "keycloak")
    with reserve_free(4) as reservation, ExitStack() as stack:
        stack.callback(shutil.rmtree, folder / "keycloak")
        guide = Guide(folder, reservation.ports)
        stack.enter_context(guide.serving("keycloak", *guide.blocks("Start Keycloak"), "Listening on"))
        guide.run(*guide.blocks("Create a realm"))
        configuration, node, gateway = guide.blocks("Start Corgi")
        (folder / "node.toml").write_text(configuration)
        stack.enter_context(guide.serving("node", node, guide.native))
        stack.enter_context(guide.serving("gateway", gateway, "http://"))
        guide.run(*guide.blocks("Grant roles"))
        yield guide


def kcadm(guide, *commands):
    definition, login = guide.blocks("Create a realm")[0].splitlines()[:2]
    guide.run(definition, login, *[f"kcadm {command}" for command in commands])


@pytest.fixture
def short_tokens(guide):
    """The only departure from the guide, for the tests that outlast a token."""
    kcadm(guide, f"update realms/corp -s accessTokenLifespan={LIFETIME_S}")
    yield
    kcadm(guide, "update realms/corp -s accessTokenLifespan=300")


def admin_of(guide):
    return corgi.connect(guide.native, user="admin", password="local-password")


async def enter_password(page):
    await page.locator("#username").fill("ada")
    await page.locator("#password").fill("ada-password")
    await page.locator("#kc-login").click()


@pytest.mark.integration("chromium")
@pytest.mark.usefixtures("short_tokens")
async def test_person_signs_in_to_the_console_and_outlasts_the_token(guide):
    async with browser_page() as page, admin_of(guide) as admin:
        page.set_default_timeout(PATIENCE_S * 1000)
        await admin.topics.create("orders", partitions=1)
        await page.goto(f"{guide.console}/topic?name=orders&live=1")
        await page.get_by_role("link", name="Sign in with").click()
        await enter_password(page)
        await page.get_by_role("link", name="ada", exact=True).wait_for()
        await asyncio.sleep(2 * LIFETIME_S)
        await admin.publish("orders", "pudding")
        await page.get_by_text("pudding").wait_for()
        await page.get_by_role("link", name="ada", exact=True).click()
        await page.get_by_text('groups = "/operators"').wait_for()
        await page.get_by_role("button", name="Log out").click()
        await page.get_by_text("You are logged out").wait_for()


@pytest.mark.integration("chromium")
@pytest.mark.usefixtures("short_tokens")
async def test_person_logs_in_from_a_terminal(guide):
    login, _ = guide.blocks("Sign in")
    with guide.started(login) as process:
        address = None
        while address is None:
            line = await asyncio.to_thread(process.stdout.readline)
            assert line, "the command printed no address"
            address = re.search(r"http://\S+user_code=\S+", line)
        async with browser_page() as page:
            page.set_default_timeout(PATIENCE_S * 1000)
            await page.goto(address[0])
            await enter_password(page)
            await page.get_by_role("button", name="Yes").click()
            output, _ = await asyncio.to_thread(process.communicate, timeout=PATIENCE_S)
    assert process.returncode == 0, output
    assert 'groups = "/operators"' in output
    await asyncio.sleep(LIFETIME_S)
    await asyncio.to_thread(guide.run, f"corgi topic create by-ada --cluster {guide.native}")
    async with admin_of(guide) as admin:
        assert "ada" in [entry.person for entry in await admin.users.audit()]
    script = f"corgi logout --cluster {guide.native}; ! corgi topic list --cluster {guide.native}"
    assert "authentication" in await asyncio.to_thread(guide.run, script)


def test_subgroup_gets_no_roles_of_a_group_with_its_name(guide):
    kcadm(
        guide,
        "create groups -r corp -s name=warehouse --id > parent",
        'create "groups/$(cat parent)/children" -r corp -s name=operators --id > child',
        "get users -r corp -q username=service-account-billing -q exact=true --fields id --format csv --noquotes >user",
        'update "users/$(cat user)/groups/$(cat child)" -r corp --no-merge',
    )
    with corgi.connect_sync(guide.service) as mq:
        me = mq.whoami()
    assert not me.admin
    assert 'groups = "/warehouse/operators"' in [claim.claim for claim in me.claims]


def test_celery_needs_only_the_guides_roles(guide):
    with celery_tasks.create(guide.service) as app, worker(app, "prefork"):
        assert app.tasks["add"].delay(1, 2).get(PATIENCE_S) == 3


async def test_service_uses_the_command_line_and_the_http_api(guide):
    await asyncio.to_thread(guide.run, guide.blocks("Sign in")[1])
    async with admin_of(guide) as admin:
        assert [message.value async for message in admin.replay("invoices")] == [b"paid"]
    async with httpx.AsyncClient(trust_env=False, timeout=PATIENCE_S) as http:
        grant = await http.post(
            guide.token_url,
            auth=("billing", "billing-secret"),
            data={"grant_type": "client_credentials", "scope": "openid"},
        )

        async def status_with(kind):
            headers = {"Authorization": f"Bearer {grant.json()[kind]}"}
            return (await http.get(f"{guide.console}/v1/topics/invoices", headers=headers)).status_code

        assert await status_with("access_token") == 200
        assert await status_with("id_token") == 401


@pytest.mark.integration("kafka-java")
def test_java_client_logs_in(guide, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "tests" / "kafka")  # as a package, its name is that of kafka-python
    foreign = importlib.import_module("foreign")
    sasl = f"OAUTHBEARER billing billing-secret {guide.token_url}"
    assert len(foreign.run("java", "copy", guide.kafka, "invoices-java", "none", "5", sasl=sasl)["read"]) == 5


@pytest.mark.usefixtures("short_tokens")
async def test_librdkafka_renews_its_session(guide):
    producer = librdkafka_producer(guide.kafka, guide.token_url, "billing", "billing-secret")
    count = 3 * LIFETIME_S
    for number in range(count):
        producer.produce("invoices-c", b"%d" % number, key=b"key")
        assert await asyncio.to_thread(producer.flush, PATIENCE_S) == 0
        await asyncio.sleep(1)
    async with admin_of(guide) as admin:
        assert [int(message.value) async for message in admin.replay("invoices-c")] == list(range(count))


@pytest.mark.usefixtures("short_tokens")
def test_celery_task_outlasts_its_workers_token(guide):
    with celery_tasks.create(guide.service) as app, worker(app, "prefork"):
        assert app.tasks["add"].delay(1, 2).get(PATIENCE_S) == 3
        assert app.tasks["add"].apply_async((3, 4), countdown=2 * LIFETIME_S).get(PATIENCE_S) == 7
