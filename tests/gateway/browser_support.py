"""A page in a real headless Chromium."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from playwright.async_api import Page
from tools.chromium import chromium


@contextlib.asynccontextmanager
async def browser_page(**options: Any) -> AsyncIterator[Page]:
    """Yield a page, and fail on script errors and violations of the content security policy."""
    errors: list[str] = []
    async with chromium() as browser:
        page = await browser.new_page(**options)
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda line: errors.append(line.text) if "Content Security Policy" in line.text else None)
        yield page
    assert not errors
