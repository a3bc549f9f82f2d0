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


def hello_of_0_9(purpose):
    return msgspec.structs.replace(make_hello(replace(ONE, node=2), purpose), version_max=VERSION)


def test_empty_disk_learns_of_a_cluster_at_an_earlier_level():
    assert check_hello(ONE, hello_of_0_9(FOUND), level=levels.NEWEST) == VERSION


def test_node_at_the_newest_level_has_no_link_to_an_earlier_release():
    with pytest.raises(CorgiError, match="unsupported-version"):
        check_hello(ONE, hello_of_0_9(DATA), level=levels.NEWEST)


@pytest.mark.parametrize("purpose", [DATA, FOUND])
def test_release_before_0_9_is_refused_at_any_level(purpose):
    hello = msgspec.structs.replace(hello_of_0_9(purpose), version_min=1, version_max=VERSION - 1)
    with pytest.raises(CorgiError, match=r"node 2 runs a release before 0\.9\.0.*corgi cluster level --raise"):
        check_hello(ONE, hello)


def test_nodes_with_old_data_link_to_each_other():
    assert check_hello(ONE, make_hello(replace(ONE, node=2), DATA)) == levels.PEER_VERSIONS[levels.NEWEST]
