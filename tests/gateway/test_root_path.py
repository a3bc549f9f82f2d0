"""The URL prefix, without a server."""

import html

import pytest

from corgi.base.errors import CorgiError
from corgi.gateway.callers import credentials_of
from corgi.gateway.cookies import cookies_of
from corgi.gateway.options import GatewayOptions
from corgi.gateway.root_path import add_root, check_unambiguous, remove_root


@pytest.mark.parametrize(
    "root", ["corgi", "/", "/corgi/", "//host", "/a/../b", "/a b", '/"', "/a;b", "/%41", "/é", "/a\n", "/" + "a" * 200]
)
def test_invalid_root_path_is_refused(root: str) -> None:
    with pytest.raises(CorgiError, match="not a valid root path"):
        GatewayOptions("127.0.0.1:1", root_path=root)


def test_root_path_must_differ_from_the_routes() -> None:
    routes = ["/", "/queue", "/v1/topics"]
    for root in ("", "/mq/v1", "/queue-admin"):
        check_unambiguous(root, routes)
    for root in ("/queue", "/v1/corgi"):
        with pytest.raises(CorgiError, match="own paths"):
            check_unambiguous(root, routes)


@pytest.mark.parametrize(
    ("path", "routed"),
    [("/mq", "/"), ("/mq/", "/"), ("/mq/mq/a", "/mq/a"), ("/mqtt", "/mqtt"), ("/v1/topics/mq", "/v1/topics/mq")],
)
def test_only_a_leading_prefix_is_removed(path: str, routed: str) -> None:
    scope = {"path": path, "raw_path": path.encode()}
    remove_root(scope, "/mq")
    assert scope == {"path": routed, "raw_path": routed.encode()}


def test_prefix_is_added_to_links_and_not_to_data() -> None:
    data = html.escape('<a href="/x">')
    page = '<a href="{0}/">{1}</a><a href="#main"></a><img src="{0}/i"><form action="{0}/f"><input value="/v">'
    assert add_root(page.format("", data), "/mq") == page.format("/mq", data)


def test_cookie_with_the_longest_path_counts() -> None:
    scope = {"headers": [(b"cookie", b"corgi_session=mine; a=; corgi_session=outer")], "query_string": b""}
    assert cookies_of(scope) == {"corgi_session": "mine"}
    assert credentials_of(scope).token == "mine"
