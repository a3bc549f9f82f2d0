"""A node answers every kind of query, because the node that asks may have no replica of the Paxos group."""

import sys

from corgi.broker.node.services import KINDS
from corgi.broker.service.answers import QueryKind


def test_every_kind_of_query_is_answered_for_peers():
    modules = [module for name, module in list(sys.modules.items()) if name.startswith("corgi.broker.")]
    defined = {value for module in modules for value in vars(module).values() if type(value) is QueryKind}
    assert sorted(kind.number for kind in defined) == sorted({kind.number for kind in KINDS})
