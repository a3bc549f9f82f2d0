"""Every SDK call, command, route and console page, with just enough permissions and with each of them missing.

The operations are found by inspection, so a new one fails here until it has a case in ``permission_cases``. A user who
lacks one permission has all others on all resources. All cases share one node and one gateway.
"""

import asyncio
import contextlib
import inspect
import re
import shlex
from collections.abc import AsyncIterator, Iterator
from functools import cache, partial
from pathlib import Path
from string import Template
from typing import Any
from urllib.parse import quote

import httpx
import pytest
from permission_cases import CASES, EXEMPT, RESOURCES, Case, Values, a_letter, acknowledge
from websockets.asyncio.client import connect as connect_socket

import corgi
from corgi.base.auth.access import ANY_NAME, CLUSTER_NAME, Kind, Operation, Rule
from corgi.base.auth.directory import Edit
from corgi.base.auth.policy import record_of
from corgi.base.ids import FIRST_USER_TOPIC
from corgi.broker.users.guard import Guard
from corgi.cli.exit_codes import Exit
from corgi.cli.main import build, main
from corgi.client.admin.users import _change
from corgi.client.blocking.loop_thread import LoopThread
from corgi.gateway.api.routes import api_router
from corgi.gateway.console.routes import CSRF_COOKIE, SECTIONS
from corgi.gateway.console.sessions import csrf_token
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import serve
from corgi.gateway.sqs.endpoint import ACTIONS
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

DENIED = "permission-denied"
# The requests that store nothing. The handlers of the last two authorize them, so
# ``PermissionFixture.state`` covers those.
# InitTransactions is the exception that the security page names.
HARMLESS = re.compile(
    r"(List|Find|Describe|Count|Read|LookUp)\w+|Ping|Metadata|Fetch|Cursors|Sessions|Status|TraceMessages|AwaitJobs"
    r"|WhoAmI|InitProducer|InitTransactions|Unsubscribe|StopWork|StillWorking|CheckNotices|ChangeUsers|Settle"
)
CONSUMING = re.compile(r"/stream\b")  # GET requests that open a subscription
PATIENT = dict.fromkeys(("connect_timeout", "request_timeout", "publish_timeout"), PATIENCE_S)


class PermissionFixture:
    """A node with the resources of the cases, its gateway, and one user for each set of permissions."""

    def __init__(self) -> None:
        self.broker = Broker(groups=1, admin_password="secret")
        self.passed: list[tuple[str, str]] = []  # the user and type of each request that a guard has let through
        self._tokens: dict[str, str] = {}
        self._clients: dict[str, corgi.Corgi] = {}

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as self._stack:
            enter = self._stack.enter_async_context
            servers = (await enter(self.broker)).servers
            self.admin = mq = await enter(corgi.connect(servers, user="admin", password="secret", **PATIENT))
            self.url, _, self._gateway = await enter(serve(GatewayOptions(servers, timeout_s=PATIENCE_S)))
            self.http = await enter(
                httpx.AsyncClient(base_url=self.url, trust_env=False, verify=False, timeout=PATIENCE_S)
            )
            for topic in ("log", "jobs"):
                await mq.topics.create(topic, partitions=1, queues=topic == "jobs")
                await mq.publish(topic, b"{}", key="k")
            await acknowledge(mq.subscribe("log", group="c", start="earliest"))
            await mq.topics.create("calls", queues=True, keyless=True, results="1h", results_group="g")
            await a_letter(mq)
            yield

    async def user(self, needs: tuple[str, ...], missing: str = "") -> str:
        """Return the user that has only ``needs`` or, with ``missing``, all permissions but that one."""
        name = f"all but {missing}" if missing else f"only {', '.join(needs)}"
        if name not in self._tokens:
            rules = _all_but(name, missing) if missing else [_rules(name, one)[0] for one in needs if one != "admin"]
            user = Edit("add-user", name, admin=not missing and "admin" in needs)
            await _change(self.admin._shell, user, Edit("grant", rules=tuple(map(record_of, rules))))
            self._tokens[name] = (await self.admin.tokens.create(name)).secret
        return name

    def token(self, user: str) -> str:
        return self._tokens[user]

    async def state(self) -> object:
        """Return the topics, users, messages, schedules and open transactions."""
        node = self.broker._driver.node
        machines = [group.machine for group in node.groups]
        ends = {key: log.end for one in machines for key, log in one.partitions.items() if key[0] >= FIRST_USER_TOPIC}
        prepared = [one.id for one in await self.admin.transactions()]
        return (
            dict(node.meta.topics.by_id),
            machines[0].directory,
            ends,
            [dict(one.schedules.by_key) for one in machines],
            prepared,
        )

    async def outcome(self, case: Case, user: str, values: Values, expected: str) -> str:
        """Make an SDK call or an HTTP request, wait for all its effects, and return its error code or ""."""
        code = await self._send(case, user, values, expected)
        await eventually(self._is_idle)
        return code

    def _is_idle(self) -> bool:
        """Return whether the work that outlasts a call has ended: streams, move tasks, and withdrawals of requests."""
        gateway = self._gateway
        clients = [*self._clients.values(), *[caller.mq for caller in gateway.pool._callers if caller.usable]]
        return not (len(gateway.streams) or gateway._background or any(mq._submitter.watch._errands for mq in clients))

    async def _send(self, case: Case, user: str, values: Values, expected: str) -> str:
        async with asyncio.timeout(PATIENCE_S):
            if case.call is not None:
                return await self._call(case, user, values)
            method, address, body = [*Template(case.name).substitute(values).split(" ", 2), ""][:3]
            headers = {"authorization": f"Bearer {self.token(user)}"}
            if method == "SQS":
                headers = {"x-amz-target": f"AmazonSQS.{address}", "x-amz-security-token": self.token(user)}
                return await self._request("POST", "/", body, headers)
            if method == "SOCKET":
                async with connect_socket(
                    f"ws{self.url[4:]}{address}", additional_headers=headers, proxy=None
                ) as socket:
                    return _code_in(str(await socket.recv()))
            headers["content-type"] = "application/json"
            if case.surface == "page":
                headers |= {"cookie": f"{CSRF_COOKIE}=n", "content-type": "application/x-www-form-urlencoded"}
                body = f"{body}&csrf={csrf_token('n', '')}" if method == "POST" else ""
            while True:  # a page is shown as loading until the console has its answers
                found = await self._request(method, address, body, headers)
                if found or not expected or (case.surface, method) != ("page", "GET"):
                    return found

    async def _call(self, case: Case, user: str, values: Values) -> str:
        assert case.call is not None
        if user not in self._clients:
            connecting = corgi.connect(self.broker.servers, token=self.token(user), **PATIENT)
            self._clients[user] = await self._stack.enter_async_context(connecting)
        try:
            await case.call(self._clients[user], values)
        except corgi.CorgiError as error:
            return error.code
        return ""

    async def _request(self, method: str, address: str, body: str, headers: dict[str, str]) -> str:
        async with self.http.stream(method, address, content=body, headers=headers) as response:
            if response.status_code < 400:
                return "" if response.status_code != 207 else "partly failed"
            code = _code_in((await response.aread()).decode())
            assert (response.status_code == 403) == (code == DENIED), response.text
            return code or response.text


def _rules(user: str, permission: str, *, allow: bool = True) -> list[Rule]:
    operations, resource = permission.split()
    return [Rule(user, allow, Operation[one.upper()], *RESOURCES[resource]) for one in operations.split("|")]


def _all_but(user: str, missing: str) -> list[Rule]:
    rules = [Rule(user, True, Operation.ALL, kind, CLUSTER_NAME if kind == Kind.CLUSTER else ANY_NAME) for kind in Kind]
    for denied in () if missing == "admin" else _rules(user, missing, allow=False):
        rules.append(denied)
        if denied.operation == Operation.CREATE:  # the permission on the cluster covers all topics
            rules.append(Rule(user, False, Operation.CREATE, Kind.CLUSTER, CLUSTER_NAME))
        if denied.operation == Operation.READ:  # these follow from it, but the rules for all names grant them too
            rules.append(Rule(user, False, Operation.ALL, denied.kind, f"{denied.name}.", prefix=True))
        if denied.operation == Operation.DESCRIBE:  # other operations would show as much
            rules.append(Rule(user, False, Operation.ALL, denied.kind, denied.name))
    return rules


def _code_in(text: str) -> str:
    found = re.search(r'"code":"([a-z-]+)"|\[([a-z]+-[a-z-]+)\]|<code>([a-z]+-[a-z-]+)</code>', text)
    return "" if found is None else found[found.lastindex or 0]


@pytest.fixture(scope="module")
def shared() -> Iterator[tuple[LoopThread, PermissionFixture]]:
    thread, world, authorize = LoopThread(), PermissionFixture(), Guard.authorize
    running = world.running()

    def recorded(guard: Guard, correlation: int, message: Any, payload: memoryview) -> Any:
        permitted = authorize(guard, correlation, message, payload)
        if permitted is not None:
            world.passed.append((guard.caller.principal.user, type(message).__name__))
        return permitted

    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        patch.setattr(Guard, "authorize", recorded)
        patch.setattr("corgi.cli.main.build", cache(build))
        patch.setattr("corgi.gateway.console.monitor.SAMPLE_S", 3_600)  # or it would poll for each user
        patch.setattr("corgi.gateway.console.pages.dead_letters.JOB_WAIT_S", PATIENCE_S)  # or it outlasts its request
        stack.callback(thread.close)
        thread.call(running.__aenter__)
        stack.callback(thread.call, lambda: running.__aexit__(None, None, None))
        yield thread, world


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.name} ({', '.join(case.needs)})")
def test_an_operation_needs_exactly_its_permissions(
    shared: tuple[LoopThread, PermissionFixture],
    case: Case,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    thread, world = shared
    values = thread.call(lambda: case.given(world.admin)) if case.given else {}
    values |= {"folder": tmp_path, "timer_quoted": quote(values.get("timer", ""), safe="")}
    (tmp_path / "line").write_text("{}\n")

    def outcome(user: str, expected: str) -> str:
        if case.surface != "command":
            return thread.call(lambda: world.outcome(case, user, values, expected))
        words = shlex.split(Template(case.name).substitute(values))[1:]
        monkeypatch.setenv("CORGI_TOKEN", world.token(user))
        status = main([*words, "--cluster", world.broker.servers])
        code = _code_in(capsys.readouterr().err) if status else ""
        assert (status == Exit.DENIED) == (code == DENIED)
        assert code or status in (Exit.OK, Exit.UNHEALTHY)
        return code

    users = [thread.call(partial(world.user, (), missing)) for missing in case.needs]
    if case.needs and case.surface == "sdk":  # it cannot even see the resources
        users.append(thread.call(partial(world.user, ())))
    before = thread.call(world.state) if users else None
    for user in users:
        world.passed.clear()
        assert outcome(user, DENIED) == DENIED, user
        assert [kind for name, kind in list(world.passed) if name == user and not HARMLESS.fullmatch(kind)] == [], user
        assert thread.call(world.state) == before, user
    user = thread.call(lambda: world.user(case.needs))
    world.passed.clear()
    assert outcome(user, case.ends) == case.ends
    if case.surface in ("page", "route") and case.name.startswith("GET ") and not CONSUMING.search(case.name):
        assert [kind for name, kind in list(world.passed) if name == user and not HARMLESS.fullmatch(kind)] == []


def test_every_sdk_call_has_a_case(shared: tuple[LoopThread, PermissionFixture]) -> None:
    mq = shared[1].admin
    parts = {f"{name}.": getattr(mq, name) for name in dir(mq) if not name.startswith("_") and name != "endpoint"}
    parts = {name: part for name, part in parts.items() if type(part).__module__.startswith("corgi.client")}
    parts |= {"": mq, "topic.": mq.topic("log"), "dead_letters.": mq.dead_letters("jobs", group="g")}
    calls = {
        prefix + name
        for prefix, part in parts.items()
        for name, _ in inspect.getmembers(type(part), inspect.isfunction)
        if not name.startswith("_")
    }
    exempt = {name for name in EXEMPT if " " not in name}
    assert calls == {case.name for case in CASES if case.surface == "sdk"} | exempt


def test_every_command_that_connects_has_a_case() -> None:
    def commands(app: Any, name: str) -> Iterator[str]:
        if app.default_command and "cluster" in inspect.signature(app.default_command).parameters:
            yield name
        for word in app:
            if not word.startswith("-") and word == app[word].name[0] and word != "bench":  # it needs an administrator
                yield from commands(app[word], f"{name} {word}")

    known = set(commands(build(), "corgi"))
    lines = [f"{case.name} " for case in CASES if case.surface == "command"]
    covered = {max([name for name in known if line.startswith(f"{name} ")], key=len) for line in lines}
    assert known == covered | {name for name in EXEMPT if name.startswith("corgi ")}


def test_every_sqs_action_has_a_case() -> None:
    refused = {"AddPermission", "RemovePermission"}
    assert ACTIONS.keys() - refused == {case.name.split()[1] for case in CASES if case.surface == "sqs"}


def test_every_route_and_page_has_a_case() -> None:
    requests = [re.split(r"[ ?]", case.name)[:2] for case in CASES if case.surface in ("route", "page")]
    missing = [
        (method, route.path)
        for route in api_router().routes
        for method in getattr(route, "methods", None) or ["SOCKET"]
        if method != "OPTIONS"
        and f"{method} {route.path}" not in EXEMPT
        and not any(
            method == one and re.fullmatch(re.sub(r"\{.*?\}", "[^/]+", route.path), path) for one, path in requests
        )
    ]
    pages = {path for section in SECTIONS for path in section.ROUTES}
    assert (missing, pages - {path for _, path in requests}) == ([], set())
