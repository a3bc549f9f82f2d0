"""Which releases a node at the newest feature level talks to."""

from dataclasses import replace

import msgspec
import pytest

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.broker.options import NodeOptions
from corgi.server.runtime.handshake import DATA, FOUND, check_hello, make_hello

ONE = NodeOptions(1, bytes(16), bytes(16), 1, (1, 2))
VERSION = levels.PEER_VERSIONS[levels.SERVED]


def hello_of_previous_release(purpose, level):
    hello = make_hello(replace(ONE, node=2), purpose)
    return msgspec.structs.replace(hello, version_min=levels.PEER_VERSIONS[level], version_max=VERSION)


def test_empty_disk_learns_of_a_cluster_at_an_earlier_level():
    assert check_hello(ONE, hello_of_previous_release(FOUND, levels.SERVED - 1), level=levels.NEWEST) == VERSION


def test_node_at_the_next_level_has_no_link_to_the_previous_release(monkeypatch):
    monkeypatch.setitem(levels.PEER_VERSIONS, levels.SERVED + 1, VERSION + 1)
    with pytest.raises(CorgiError, match="unsupported-version"):
        check_hello(ONE, hello_of_previous_release(DATA, levels.SERVED), level=levels.SERVED + 1)


@pytest.mark.parametrize("purpose", [DATA, FOUND])
def test_outdated_release_is_refused_at_any_level(purpose):
    hello = msgspec.structs.replace(hello_of_previous_release(purpose, levels.FIRST), version_max=VERSION - 1)
    with pytest.raises(CorgiError, match=r"node 2 runs a release before 0\.11\.0.*corgi cluster level --raise"):
        check_hello(ONE, hello)


@pytest.mark.parametrize("own_level", [levels.FIRST, levels.SERVED - 1])
def test_previous_release_is_refused_below_the_served_level(own_level):
    with pytest.raises(CorgiError, match=r"which node 2 has not activated.*corgi cluster level --raise"):
        check_hello(ONE, hello_of_previous_release(DATA, levels.SERVED - 1), level=own_level)


@pytest.mark.parametrize(("own", "other"), [(levels.SERVED, levels.FIRST), (levels.FIRST, levels.SERVED)])
def test_new_disk_on_either_side_links_at_the_served_level(own, other):
    assert check_hello(ONE, hello_of_previous_release(DATA, other), level=own) == VERSION


def test_nodes_with_old_data_link_to_each_other():
    assert check_hello(ONE, make_hello(replace(ONE, node=2), DATA)) == levels.PEER_VERSIONS[levels.NEWEST]
