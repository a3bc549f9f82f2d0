"""Serving under a URL prefix such as ``/corgi``.

Routes, pages and templates use addresses without the prefix. It is removed from each request, and added to each page.
A request without the prefix is served too, because some proxies remove it, and probes do not use the proxy.
"""

import re
from collections.abc import Iterable

from litestar.types import Scope

from corgi.base.errors import CorgiError

ROOT_PATH_CHARS_MAX = 200
_VALID = re.compile(r"(/[\w~-][\w.~-]*)*", re.ASCII)  # needs no escaping in a URL, in HTML or in a cookie
_LINK = re.compile(r' (?:href|src|action)="(?=/)')


def check_root_path(root: str) -> None:
    """Raise CorgiError "invalid-argument" unless ``root`` is empty or a plain path without a trailing slash."""
    if len(root) > ROOT_PATH_CHARS_MAX or not _VALID.fullmatch(root):
        hint = f"give a path such as /corgi, with at most {ROOT_PATH_CHARS_MAX} letters, digits and / . _ - ~"
        raise CorgiError("invalid-argument", f"{root[:ROOT_PATH_CHARS_MAX]!r} is not a valid root path", hint=hint)


def check_unambiguous(root: str, routes: Iterable[str]) -> None:
    """Raise CorgiError "invalid-argument" if a request without the prefix could be mistaken for one with it."""
    if root and (first := root.split("/")[1]) in {route.split("/")[1] for route in routes}:
        message = f"the root path cannot start with /{first}, which is one of the gateway's own paths"
        raise CorgiError("invalid-argument", message, hint="choose another path, such as /corgi")


def remove_root(scope: Scope, root: str) -> None:
    """Remove the prefix from a request's path, if it starts with it."""
    raw, size = scope["raw_path"], len(root)
    if raw.startswith(root.encode()) and raw[size : size + 1] in (b"", b"/"):
        scope["raw_path"], scope["path"] = raw[size:] or b"/", scope["path"][size:] or "/"


def add_root(html: str, root: str) -> str:
    """Add the prefix to a page's local links. Data cannot match, because the templates escape its quotes."""
    return _LINK.sub(rf"\g<0>{root}", html) if root else html
