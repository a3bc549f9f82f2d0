"""The records of nodes, join tokens and placements in `__meta`."""

import pytest

from corgi.base.errors import CorgiError
from corgi.base.limits import GROUPS_MAX
from corgi.base.records import encode_batch
from corgi.core.state.metadata import nodes as n
from corgi.core.state.metadata.nodes import Change, GroupPlacement, Invite, NodeRecord, Nodes, Policy

RECORD = NodeRecord("host", 1, ("host", 2), bytes(16))


def with_nodes(*numbers: int) -> Nodes:
    nodes = Nodes()
    assert change(nodes, *[n.node_change(number, RECORD) for number in numbers]) == "ok"
    return nodes


def change(nodes: Nodes, *changes: Change) -> str:
    try:
        nodes.commit(nodes.stage(n.encode_changes(list(changes), 0)))
    except CorgiError as error:
        return error.code
    return "ok"


def test_node_id_is_never_reused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(n, "NODES_MAX", 2)
    nodes = with_nodes(1, 3)
    assert [change(nodes, n.node_change(number, RECORD)) for number in (4, 1)] == ["invalid-argument", "ok"]
    assert [change(nodes, n.node_change(3, None)) for _ in range(2)] == ["ok", "invalid-argument"]
    assert list(filter(nodes.view.is_removed, range(1, 5))) == [2, 3]
    assert [change(nodes, n.node_change(one, RECORD)) for one in (3, 65536, 65535)] == ["unsettled", "unsettled", "ok"]


def test_node_with_replicas_cannot_be_removed() -> None:
    nodes = with_nodes(1, 2)
    for group, replicas in ((0, (1, 1)), (GROUPS_MAX, (1,))):
        assert change(nodes, n.placement_change(group, GroupPlacement(replicas))) == "invalid-argument"
    change(nodes, n.placement_change(0, GroupPlacement((1,))))
    assert [change(nodes, n.node_change(number, None)) for number in (1, 2)] == ["invalid-argument", "ok"]
    assert change(nodes, n.placement_change(0, None), n.node_change(1, None)) == "ok"


def test_guarded_change_needs_its_version() -> None:
    nodes = with_nodes(1)
    guard = n.unchanged_since(nodes.view)
    assert [change(nodes, n.policy_change(Policy(replicas)), guard) for replicas in (3, 5)] == ["ok", "unsettled"]
    assert (nodes.view.policy, nodes.view.version) == (Policy(3), 2)


def test_join_token_is_used_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(n, "INVITES_MAX", 1)
    nodes = Nodes()
    assert [change(nodes, n.invite_change(one, Invite(5))) for one in "aab"] == ["ok", "ok", "invalid-argument"]
    assert [change(nodes, n.invite_change("a", None)) for _ in range(2)] == ["ok", "authentication-failed"]


def test_names_and_the_incarnation_are_set_once() -> None:
    nodes = with_nodes(1)
    results = [change(nodes, n.name_change(*one)) for one in ((2, "a"), (1, ""), (1, "a"), (1, "b"))]
    assert results == ["invalid-argument", "invalid-argument", "ok", "invalid-argument"]
    assert nodes.view.encodable()[-1] == {1: "a"}
    change(nodes, n.incarnation_change("first"), n.incarnation_change("second"))
    assert nodes.view.encodable()[-2:] == ({1: "a"}, "first")


def test_groups_are_added_in_order_on_existing_nodes() -> None:
    nodes = with_nodes(1, 2)
    wanted = [(0, (1, 1)), (GROUPS_MAX, (1,)), (1, (1,)), (0, (3,)), (0, (2, 1))]
    results = [change(nodes, n.further_change(index, GroupPlacement(replicas))) for index, replicas in wanted]
    assert results == ["invalid-argument"] * 2 + ["unsettled"] * 2 + ["ok"]
    assert change(nodes, n.further_change(1, None)) == "invalid-argument"


def test_malformed_node_records_are_refused() -> None:
    kind, _, _ = n.policy_change(Policy())
    version, _, _ = n.unchanged_since(Nodes().view)
    for key in (f"\0{kind}", f"\0{kind}/", f"\0{kind}/x", f"\0{kind}/²", f"\0{kind}/{'1' * 101}", f"{kind}/0", "\0?/0"):
        with pytest.raises(CorgiError, match="does not decode"):
            Nodes().stage(encode_batch([(key.encode(), None, (), 0)]))
    for name in (kind, version):
        with pytest.raises(CorgiError, match="does not decode"):
            Nodes().stage(encode_batch([(f"\0{name}/0".encode(), b"?", (), 0)]))
