"""The gateway under a path: directly, and in a browser through nginx with the guide's configuration."""

import asyncio
import contextlib
import html
import os
import re
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from browser_support import browser_page
from console_support import consume, page_with
from gateway_support import embedded_site, gateway_for, http_client, problem, write_site_certificate
from playwright.async_api import expect

import corgi
from corgi.base.errors import CorgiError
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import serve
from corgi.testing.embedded import Broker

pytestmark = pytest.mark.long

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/gateway/http.md"
NGINX = """
daemon off; pid nginx.pid; error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    server { listen 127.0.0.1:%d ssl; ssl_certificate tls.crt; ssl_certificate_key tls.key; %s }
}
"""
OPEN_STREAM = """() => new Promise((ready, failed) => {
    const events = new EventSource("/corgi/v1/topics/orders/stream");
    window.received = new Promise((resolve) => events.onmessage = ({data}) => resolve(JSON.parse(data).value));
    events.addEventListener("ready", () => ready());
    events.onerror = failed;
})"""
READ_SOCKET = """() => new Promise((resolve, failed) => {
    const socket = new WebSocket(`wss://${location.host}/corgi/v1/topics/orders/socket?group=a%2Fb`);
    socket.onmessage = ({data}) => JSON.parse(data).messages && resolve(JSON.parse(data).messages[0].value);
    socket.onclose = failed;
})"""

expect.set_options(timeout=60_000)


@contextlib.asynccontextmanager
async def nginx(folder: Path, gateway_port: int) -> AsyncIterator[str]:
    """Run nginx, and yield its URL. It inherits a listening socket, so it needs no time to start."""
    write_site_certificate(folder)
    location = re.search(r"```nginx\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1].replace(":7480", f":{gateway_port}")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        listener.setblocking(False)
        (folder / "nginx.conf").write_text(NGINX % (port, location))
        process = await asyncio.create_subprocess_exec(
            *("nginx", "-e", "stderr", "-p", folder, "-c", folder / "nginx.conf"),
            env=os.environ | {"NGINX": f"{listener.fileno()};"},
            pass_fds=[listener.fileno()],
        )
    try:
        yield f"https://127.0.0.1:{port}"
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


@pytest.mark.integration("nginx", "chromium")
async def test_login_and_streams_work_through_nginx(tmp_path: Path) -> None:
    async with (
        browser_page(ignore_https_errors=True) as page,
        Broker(groups=1, admin_password="admin-secret") as broker,
        corgi.connect(broker.servers, user="admin", password="admin-secret") as mq,
        gateway_for(broker.servers, behind_proxy=True, root_path="/corgi") as (running, _),
        nginx(tmp_path, running.port) as site,
    ):
        failed: list[str] = []
        page.on("response", lambda response: failed.append(response.url) if response.status >= 400 else None)
        await mq.topics.create("orders", queues=True)
        await page.goto(f"{site}/corgi/topics")
        await page.get_by_label("User").fill("admin")
        await page.get_by_label("Password").fill("admin-secret")
        await page.keyboard.press("Enter")
        await page.get_by_role("link", name="orders", exact=True).click()
        await expect(page).to_have_url(f"{site}/corgi/topic?name=orders")
        assert {(one["path"], one["secure"]) for one in await page.context.cookies()} == {("/corgi", True)}

        await page.evaluate(OPEN_STREAM)
        await mq.publish("orders", "soup", key="table-4")
        assert await page.evaluate("window.received") == "soup"
        assert await page.evaluate(READ_SOCKET) == "soup"
        status = "fetch('/corgi/v1/groups/a%2Fb').then((response) => response.status)"
        assert await page.evaluate(status) == 200

        await page.get_by_role("button", name="Log out").click()
        await expect(page.get_by_text("You are logged out.")).to_be_visible()
        assert (page.url, failed) == (f"{site}/corgi/login", [])
        assert list(await mq.tokens.list("admin")) == []


async def test_every_link_stays_under_the_root_path() -> None:
    async with (
        embedded_site(root_path="/apps/mq") as site,
        http_client(f"http://127.0.0.1:{site.running.port}") as http,
    ):
        await site.mq.topics.create("a", queues=True)
        await site.mq.publish("a", b"", key="k", headers={"error": b"declined"})
        await consume(site.mq, "a", "g", 1)
        await page_with(site.http, "/dead-letters", "1 dead letter, 1 distinct")
        pending, seen = ["/apps/mq"], set()
        while pending:
            response = await http.get(pending.pop())
            assert response.status_code < 400, response.url
            page = response.text if "text/html" in response.headers["content-type"] else ""
            assert not re.findall(r'="/(?!apps/mq/)[^"]*', page), response.url
            for address in map(html.unescape, re.findall(r'(?:href|src)="(/[^"]*)"', page)):
                if (path := address.partition("?")[0]) not in seen:
                    seen.add(path)
                    pending.append(address)
        assert len(seen) > 20

        assert (await site.http.get("/logout")).headers["location"] == "/apps/mq/"
        assert 'href="/apps/mq/topics"' in (await http.get("/")).text, "a proxy may remove the prefix"
        assert (await http.get("/livez")).status_code == 204
        assert (await site.http.get("/openapi.json")).json()["servers"] == [{"url": "/apps/mq"}]
        refused = await site.http.get("/v1/topics", headers={"sec-fetch-site": "cross-site"})
        assert problem(refused) == (403, "origin-refused")


async def test_root_path_that_is_a_route_is_refused() -> None:
    with pytest.raises(CorgiError, match="cannot start with /queue"):
        async with serve(GatewayOptions("127.0.0.1:1", root_path="/queue")):
            pass
