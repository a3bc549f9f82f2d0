"""Take screenshots of every page of the console, in light and dark, wide and at 390 px.

    python -m tools.screenshots FOLDER             all pages
    python -m tools.screenshots FOLDER --readme    also docs/console.png

The command runs its own ``corgi dev --demo``, unless --url names one. It fails if a page is wider than its window.
"""

import argparse
import asyncio
import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

from playwright.async_api import Browser, Page

from tools.chromium import chromium

README_PICTURE = Path(__file__).resolve().parent.parent / "docs" / "console.png"
SCHEMES: tuple[Literal["light", "dark"], ...] = ("light", "dark")
PAGES = {
    "overview": "/",
    "topics": "/topics",
    "topic": "/topic?name=shop.orders",
    "tasks": "/topic?name=shop.tasks",
    "publish": "/topic/publish?name=shop.orders",
    "settings": "/topic/settings?name=shop.orders",
    "message": "/message?topic=shop.orders&partition=0&offset=3",
    "message-task": "/message?topic=shop.tasks&partition=0&offset=2",
    "groups": "/groups",
    "group": "/group?name=analytics",
    "group-stuck": "/group?name=push",
    "queue-topics": "/queues",
    "queues": "/queues?topic=shop.inbox&group=push",
    "queue": "/queue?topic=shop.inbox&group=push&key=user-1313",
    "dead-letters": "/dead-letters",
    "confirm": "/dead-letters/resolve?topic=shop.orders&group=billing&action=retry",
    "scheduled": "/scheduled",
    "cluster": "/cluster",
    "node": "/node?id=1",
    "access": "/access",
    "login": "/login",
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--url", help="the console of a running corgi dev --demo")
    parser.add_argument("--only", nargs="*", help="the names of the pages")
    parser.add_argument("--readme", action="store_true", help="also write the picture of the README")
    parser.add_argument("--wait", type=float, default=60.0, help="seconds of demo traffic before the first picture")
    arguments = parser.parse_args()
    arguments.folder.mkdir(parents=True, exist_ok=True)
    with contextlib.nullcontext(arguments.url) if arguments.url else _demo() as url:
        problems = asyncio.run(_take_all(url, arguments))
    print("\n".join(problems) or f"screenshots are in {arguments.folder}")
    return int(bool(problems))


@contextlib.contextmanager
def _demo() -> Iterator[str]:
    command = [sys.executable, "-m", "corgi", "dev", "--demo", "--port", "0", "--output", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield json.loads(process.stdout.readline())["console"]
        finally:
            process.terminate()


async def _take_all(url: str, arguments: argparse.Namespace) -> list[str]:
    await asyncio.sleep(0 if arguments.url else arguments.wait)
    problems = []
    async with chromium() as browser:
        page = await browser.new_page()
        await page.goto(f"{url}/dead-letters")
        pages = {**PAGES, "letters": await page.locator(".errors a.mono").first.get_attribute("href") or ""}
        for name, path in pages.items():
            if arguments.only is None or name in arguments.only:
                problems += await _take(page, url + path, arguments.folder / name)
        if arguments.readme:
            await _readme(browser, url)
    return problems


async def _take(page: Page, url: str, stem: Path) -> list[str]:
    response = await page.goto(url)
    if response is None or not response.ok:
        return [f"{stem.name} did not load"]
    await page.wait_for_selector("[data-loading]", state="detached")
    problems = []
    for width in (1280, 390):
        await page.set_viewport_size({"width": width, "height": 760})
        if await page.evaluate("document.documentElement.scrollWidth") > width:
            problems.append(f"{stem.name} is wider than {width} px")
        for scheme in SCHEMES:
            await page.emulate_media(color_scheme=scheme)
            await page.screenshot(path=f"{stem}-{width}-{scheme}.png", full_page=True)
    return problems


async def _readme(browser: Browser, url: str) -> None:
    page = await browser.new_page(viewport={"width": 1280, "height": 760})
    await page.goto(url)
    await page.screenshot(path=README_PICTURE, full_page=True)


if __name__ == "__main__":
    sys.exit(main())
