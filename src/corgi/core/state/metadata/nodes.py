"""The cluster's nodes, join tokens and desired replica placements. They are records in `__meta/0`, beside the topics.

A record's key is a NUL byte, a kind and a subject. Its value is a msgpack array, or null. Nothing is recorded while the
cluster has only the nodes in its configuration.

Invariants: a node id is never reused. A join token admits no more nodes than it was issued for. A change that was
planned from one version of the records is refused under any other.
"""

from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from corgi.base.batches.batch import ATTRIBUTE_CODEC, parse_header
from corgi.base.cluster.command import Buffer
from corgi.base.cluster.replica_sets import REPLICAS_MAX
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import GROUPS_MAX, NODES_MAX
from corgi.base.records import decode_batch, encode_batch

INVITES_MAX = 1000
NODE_ID_MAX = 65_535
_MARK = b"\0"
_NAME, _INCARNATION, _SETTINGS, _ADDED = "name", "incarnation", "settings", "added"
_NODE, _INVITE, _PLACE, _POLICY, _VERSION, _FURTHER = "node", "invite", "place", "policy", "version", "further"

_Text = Annotated[str, Meta(max_length=300)]
_Port = Annotated[int, Meta(ge=1, le=65535)]
_Nodes = tuple[Annotated[NodeId, Meta(ge=1, le=65535)], ...]


class NodeRecord(msgspec.Struct, frozen=True, array_like=True):
    """One node.

    Attributes:
        host: With ``port``, the address for other nodes.
        advertised: The address for native clients.
        incarnation: The identity of the node's disk.
        kafka: The addresses for Kafka clients, by listener name.
        leaving: The node's replicas are being moved away.
        replaced: The node is removed when that is complete.
    """

    host: _Text
    port: _Port
    advertised: tuple[_Text, _Port]
    incarnation: Annotated[bytes, Meta(min_length=16, max_length=16)]
    label: _Text = ""
    kafka: dict[_Text, tuple[_Text, _Port]] = {}
    leaving: bool = False
    replaced: bool = False


class Invite(msgspec.Struct, frozen=True, array_like=True):
    """A join token, identified by its hash. It admits ``count`` more nodes until log time ``until_ms``.

    ``replaces`` is the node that leaves when a new one joins with it.
    """

    until_ms: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    count: Annotated[int, Meta(ge=1, le=65535)] = 1
    replaces: NodeId = NodeId(0)


class GroupPlacement(msgspec.Struct, frozen=True, array_like=True):
    """The desired replicas of a Paxos group. The first of ``nodes`` is the preferred leader.

    If ``nodes`` is an intermediate step of a move, ``goal`` is the final set.
    """

    nodes: Annotated[_Nodes, Meta(min_length=1, max_length=REPLICAS_MAX)]
    goal: Annotated[_Nodes, Meta(max_length=REPLICAS_MAX)] = ()


class Policy(msgspec.Struct, frozen=True, array_like=True):
    """The operator's placement policy: ``replicas`` per Paxos group (0 if unset), and whether moves are paused."""

    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX - 1)] = 0
    paused: bool = False


Value = NodeRecord | Invite | GroupPlacement | Policy | str | dict[str, str]
Change = tuple[str, str, Value | None]  # kind, subject, new value


class View(NamedTuple):
    """All node records at one version."""

    nodes: dict[NodeId, NodeRecord]
    invites: dict[str, Invite]
    places: dict[GroupId, GroupPlacement]
    highest: NodeId
    policy: Policy = Policy()
    version: int = 0  # the number of batches applied
    further: tuple[GroupPlacement, ...] = ()  # the initial replicas of the Paxos groups created after the bootstrap
    names: dict[NodeId, str] = {}  # noqa: RUF012 - never changed in place; certificate names, kept after a removal
    incarnation: str = ""  # the id that a cluster of an earlier release acquired at feature level 4
    settings: dict[str, str] = {}  # noqa: RUF012 - never changed in place; see ``state.metadata.cluster_settings``
    added: tuple[int, ...] = ()  # the indexes in ``further`` of the groups that follow the cluster's replication factor

    def encodable(self) -> tuple[object, ...]:
        """Return the fields to encode. Earlier releases cannot read the last four, which are empty at their levels."""
        end = len(self)
        while end > len(self) - 4 and not self[end - 1]:
            end -= 1
        return self[:end]

    def fixed_replicas(self, index: int) -> int:
        """Return the replica count of the group at this index of ``further``, or 0 if it has the cluster's."""
        if not 0 <= index < len(self.further) or index in self.added:
            return 0
        return len(self.further[index].nodes)

    def is_removed(self, node: NodeId) -> bool:
        return node <= self.highest and node not in self.nodes


_encode = msgspec.msgpack.Encoder().encode
_FORMS: dict[str, msgspec.msgpack.Decoder[Value]] = {
    _NODE: msgspec.msgpack.Decoder(NodeRecord),
    _INVITE: msgspec.msgpack.Decoder(Invite),
    _FURTHER: msgspec.msgpack.Decoder(GroupPlacement),
    _ADDED: msgspec.msgpack.Decoder(GroupPlacement),
    _PLACE: msgspec.msgpack.Decoder(GroupPlacement),
    _POLICY: msgspec.msgpack.Decoder(Policy),
    _NAME: msgspec.msgpack.Decoder(_Text),
    _INCARNATION: msgspec.msgpack.Decoder(_Text),
    _SETTINGS: msgspec.msgpack.Decoder(dict[_Text, _Text]),
}


def node_change(node: NodeId, record: NodeRecord | None) -> Change:
    return _NODE, str(node), record


def name_change(node: NodeId, name: str) -> Change:
    return _NAME, str(node), name


def incarnation_change(upgraded_id: str) -> Change:
    """Return the change that gives a cluster its incarnation. Only the first one takes effect."""
    return _INCARNATION, "0", upgraded_id


def invite_change(digest: str, invite: Invite | None) -> Change:
    return _INVITE, digest, invite


def placement_change(group: GroupId, place: GroupPlacement | None) -> Change:
    return _PLACE, str(group), place


def policy_change(policy: Policy) -> Change:
    return _POLICY, "0", policy


def settings_change(settings: dict[str, str]) -> Change:
    return _SETTINGS, "0", settings


def unchanged_since(view: View) -> Change:
    """Return a guard that refuses its batch as "unsettled" if anything has changed since this view."""
    return _VERSION, str(view.version), None


def further_change(index: int, founders: GroupPlacement, *, fixed: bool = True) -> Change:
    """Return the change that adds a Paxos group. ``index`` counts the groups created after the bootstrap.

    A ``fixed`` group always has as many replicas as founders. Any other follows the cluster's replication factor.
    """
    return _FURTHER if fixed else _ADDED, str(index), founders


def encode_changes(changes: list[Change], timestamp_ms: int) -> bytes:
    """Return the batch to append to `__meta/0`. It is applied atomically."""
    return encode_batch(
        [
            (_MARK + f"{kind}/{what}".encode(), None if value is None else _encode(value), (), timestamp_ms)
            for kind, what, value in changes
        ]
    )


def has_node_records(batch: Buffer) -> bool:
    """Return whether a batch of `__meta` has node records; topic names contain no NUL. Raises "corrupt-batch"."""
    if parse_header(batch).attributes & ATTRIBUTE_CODEC:
        return False
    records = decode_batch(batch)
    return bool(records) and (records[0].key or b"").startswith(_MARK)


class Nodes:
    """Holds the current view. Each change replaces ``view`` with a new object."""

    __slots__ = ("view",)

    def __init__(self) -> None:
        self.view = View({}, {}, {}, NodeId(0))

    def stage(self, batch: Buffer) -> View:
        """Return the view that a batch would produce. Raises CorgiError, the same on every replica."""
        nodes, invites, places = dict(self.view.nodes), dict(self.view.invites), dict(self.view.places)
        view = self.view._replace(nodes=nodes, invites=invites, places=places, version=self.view.version + 1)
        for record in decode_batch(batch):
            kind, what, value = _decoded(record.key or b"", record.value)
            if kind == _NODE:
                view = _change_node(view, NodeId(int(what)), value)
            elif kind == _FURTHER:
                view = _add_group(view, int(what), value)
            elif kind == _ADDED:
                view = _add_group(view, int(what), value)._replace(added=(*view.added, int(what)))
            elif kind == _INVITE:
                _change_invite(view, what, value)
            elif kind == _NAME:
                view = _bind_name(view, NodeId(int(what)), value)
            elif kind == _INCARNATION:
                view = view._replace(incarnation=view.incarnation or str(value or ""))
            elif kind == _POLICY:
                view = view._replace(policy=value if isinstance(value, Policy) else Policy())
            elif kind == _SETTINGS:
                view = view._replace(settings=value if isinstance(value, dict) else {})
            elif kind == _VERSION:
                if int(what) != self.view.version:
                    raise CorgiError("unsettled", "the nodes or placements were changed concurrently")
            else:
                _change_placement(view, GroupId(int(what)), value)
        return view

    def commit(self, view: View) -> View:
        """Make a staged view current, and return the previous one."""
        before, self.view = self.view, view
        return before


def _decoded(key: bytes, value: bytes | None) -> Change:
    kind, slash, what = key.removeprefix(_MARK).decode("utf-8", "replace").partition("/")
    named = bool(what) and len(what) <= 100 and (kind == _INVITE or (what.isascii() and what.isdigit()))
    known = kind in _FORMS or (kind == _VERSION and value is None)
    if not slash or not known or not named or not key.startswith(_MARK):
        raise CorgiError("invalid-argument", "a record of __meta does not decode")
    try:
        return kind, what, None if value is None else _FORMS[kind].decode(value)
    except msgspec.DecodeError:
        raise CorgiError("invalid-argument", "a record of __meta does not decode") from None


def _change_node(view: View, node: NodeId, record: object) -> View:
    present = view.nodes.get(node)
    if record is None:
        if present is None:
            raise CorgiError("invalid-argument", f"there is no node {node}")
        if any(node in place.nodes for place in view.places.values()):
            raise CorgiError("invalid-argument", f"replicas are still assigned to node {node}")
        del view.nodes[node]
        return view
    assert isinstance(record, NodeRecord)
    if present is None and not view.highest < node <= NODE_ID_MAX:
        raise CorgiError("unsettled", f"the node id {node} was used before")
    if present is None and len(view.nodes) >= NODES_MAX:
        raise CorgiError("invalid-argument", f"a cluster has at most {NODES_MAX} nodes")
    view.nodes[node] = record
    return view._replace(highest=max(view.highest, node))


def _bind_name(view: View, node: NodeId, name: object) -> View:
    if not isinstance(name, str) or not name or node not in view.nodes or node in view.names:
        raise CorgiError("invalid-argument", "a certificate name is bound once, to a node that exists")
    return view._replace(names={**view.names, node: name})


def _add_group(view: View, index: int, founders: object) -> View:
    if (
        not isinstance(founders, GroupPlacement)
        or len(set(founders.nodes)) != len(founders.nodes)
        or index >= GROUPS_MAX
    ):
        raise CorgiError("invalid-argument", "a Paxos group needs distinct initial replicas, and cannot be deleted")
    if index != len(view.further) or not view.nodes.keys() >= set(founders.nodes):
        raise CorgiError("unsettled", "the Paxos groups or nodes were changed concurrently")
    return view._replace(further=(*view.further, founders))


def _change_invite(view: View, digest: str, invite: object) -> None:
    if invite is None:
        if view.invites.pop(digest, None) is None:
            raise CorgiError("authentication-failed", "the join token is unknown, or was already used")
        return
    assert isinstance(invite, Invite)
    if digest not in view.invites and len(view.invites) >= INVITES_MAX:
        raise CorgiError("invalid-argument", f"{INVITES_MAX} join tokens are unused, which is the limit")
    view.invites[digest] = invite


def _change_placement(view: View, group: GroupId, place: object) -> None:
    if place is None:
        view.places.pop(group, None)
        return
    assert isinstance(place, GroupPlacement)
    if group >= GROUPS_MAX or len(set(place.nodes)) != len(place.nodes):
        raise CorgiError("invalid-argument", "a placement needs a valid Paxos group and distinct nodes")
    view.places[group] = place
