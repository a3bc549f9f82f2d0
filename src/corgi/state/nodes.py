"""The nodes of the cluster, who may join it, and where its groups are wanted: records of `__meta/0` beside the topics.

A record's key is NUL, a kind, and what it is of; its value a msgpack array, or null. Nobody is recorded as long as the
cluster has only the nodes that its configuration lists.

Invariants: a node id is given once, for ever; a word lets no more nodes in than it was made for; what was decided from
one version of the records is refused behind another.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from corgi.base.batch import ATTRIBUTE_CODEC, parse_header
from corgi.base.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import GROUPS_MAX, NODES_MAX
from corgi.base.records import decode_batch, encode_batch
from corgi.base.replica_sets import REPLICAS_MAX

INVITES_MAX = 1000
_MARK = b"\0"
_NODE, _INVITE, _PLACE, _POLICY, _VERSION, _FURTHER = "node", "invite", "place", "policy", "version", "further"

_Text = Annotated[str, Meta(max_length=300)]
_Port = Annotated[int, Meta(ge=1, le=65535)]
_Nodes = tuple[Annotated[NodeId, Meta(ge=1, le=65535)], ...]


class NodeRecord(msgspec.Struct, frozen=True, array_like=True):
    """One node. ``host`` and ``port``: where the others reach it; ``advertised``: where clients do, also Kafka's by the
    names of their listeners; ``incarnation`` names its disk. ``leaving``: it is to hold nothing any more;
    ``replaced``: and is removed then."""

    host: _Text
    port: _Port
    advertised: tuple[_Text, _Port]
    incarnation: Annotated[bytes, Meta(min_length=16, max_length=16)]
    label: _Text = ""
    kafka: dict[_Text, tuple[_Text, _Port]] = {}
    leaving: bool = False
    replaced: bool = False


class Invite(msgspec.Struct, frozen=True, array_like=True):
    """A word that lets ``count`` more nodes in, known by its hash, until log time ``until_ms``. ``replaces``: the node
    that leaves when one comes."""

    until_ms: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    count: Annotated[int, Meta(ge=1, le=65535)] = 1
    replaces: NodeId = NodeId(0)


class Place(msgspec.Struct, frozen=True, array_like=True):
    """The ``nodes`` on which a group is wanted now, of which the first prefers to lead it. ``goal``: where it is to lie
    in the end, if these are a step on the way."""

    nodes: Annotated[_Nodes, Meta(min_length=1, max_length=REPLICAS_MAX)]
    goal: Annotated[_Nodes, Meta(max_length=REPLICAS_MAX)] = ()


class Policy(msgspec.Struct, frozen=True, array_like=True):
    """What the operator wants of placement: ``replicas`` of each group (0: nobody has said); ``paused``: no move
    begins."""

    replicas: Annotated[int, Meta(ge=0, le=REPLICAS_MAX - 1)] = 0
    paused: bool = False


Value = NodeRecord | Invite | Place | Policy
Change = tuple[str, str, Value | None]  # kind, of what, and what is true of it from here on


class View(NamedTuple):
    """What a batch changes."""

    nodes: dict[NodeId, NodeRecord]
    invites: dict[str, Invite]
    places: dict[GroupId, Place]
    highest: NodeId
    policy: Policy = Policy()
    version: int = 0  # how many batches have changed it
    further: tuple[Place, ...] = ()  # the founders of the groups that were made later: so many replicas each has


_encode = msgspec.msgpack.Encoder().encode
_FORMS: dict[str, msgspec.msgpack.Decoder[Value]] = {
    _NODE: msgspec.msgpack.Decoder(NodeRecord),
    _INVITE: msgspec.msgpack.Decoder(Invite),
    _FURTHER: msgspec.msgpack.Decoder(Place),
    _PLACE: msgspec.msgpack.Decoder(Place),
    _POLICY: msgspec.msgpack.Decoder(Policy),
}


def node_change(node: NodeId, record: NodeRecord | None) -> Change:
    return _NODE, str(node), record


def invite_change(digest: str, invite: Invite | None) -> Change:
    return _INVITE, digest, invite


def place_change(group: GroupId, place: Place | None) -> Change:
    return _PLACE, str(group), place


def policy_change(policy: Policy) -> Change:
    return _POLICY, "0", policy


def unchanged_since(view: View) -> Change:
    """Has its batch refused as "unsettled" if anything has changed behind this view."""
    return _VERSION, str(view.version), None


def further_change(index: int, founders: Place) -> Change:
    """Another group; ``index`` counts those that were made after the bootstrap."""
    return _FURTHER, str(index), founders


def encode_changes(changes: list[Change], timestamp_ms: int) -> bytes:
    """The batch to append to `__meta/0`; all of it holds, or nothing."""
    return encode_batch(
        [
            (_MARK + f"{kind}/{what}".encode(), None if value is None else _encode(value), (), timestamp_ms)
            for kind, what, value in changes
        ]
    )


def is_of_nodes(batch: Buffer) -> bool:
    """Whether a batch of `__meta` tells of nodes, not of topics, whose names have no NUL. Raises "corrupt-batch"."""
    if parse_header(batch).attributes & ATTRIBUTE_CODEC:
        return False
    records = decode_batch(batch)
    return bool(records) and (records[0].key or b"").startswith(_MARK)


class Nodes:
    """All of it. ``view`` is another object whenever something of it has changed."""

    __slots__ = ("view",)

    def __init__(self) -> None:
        self.view = View({}, {}, {}, NodeId(0))

    def stage(self, batch: Buffer) -> View:
        """What is true behind a batch. Raises CorgiError, the same on every replica."""
        nodes, invites, places = dict(self.view.nodes), dict(self.view.invites), dict(self.view.places)
        view = self.view._replace(nodes=nodes, invites=invites, places=places, version=self.view.version + 1)
        for record in decode_batch(batch):
            kind, what, value = _decoded(record.key or b"", record.value)
            if kind == _NODE:
                view = _change_node(view, NodeId(int(what)), value)
            elif kind == _FURTHER:
                view = _add_group(view, int(what), value)
            elif kind == _INVITE:
                _change_invite(view, what, value)
            elif kind == _POLICY:
                view = view._replace(policy=value if isinstance(value, Policy) else Policy())
            elif kind == _VERSION:
                if int(what) != self.view.version:
                    raise CorgiError("unsettled", "nodes or places have changed meanwhile")
            else:
                _change_place(view, GroupId(int(what)), value)
        return view

    def commit(self, view: View) -> View:
        """Make it true; returns what was before."""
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
            raise CorgiError("invalid-argument", f"groups are wanted on node {node}")
        del view.nodes[node]
        return view
    assert isinstance(record, NodeRecord)
    if present is None and not view.highest < node <= 65535:
        raise CorgiError("unsettled", f"the node id {node} was given before")
    if present is None and len(view.nodes) >= NODES_MAX:
        raise CorgiError("invalid-argument", f"a cluster has at most {NODES_MAX} nodes")
    view.nodes[node] = record
    return view._replace(highest=max(view.highest, node))


def _add_group(view: View, index: int, founders: object) -> View:
    if not isinstance(founders, Place) or len(set(founders.nodes)) != len(founders.nodes) or index >= GROUPS_MAX:
        raise CorgiError("invalid-argument", "a group names each founder once, and stays for ever")
    if index != len(view.further) or not view.nodes.keys() >= set(founders.nodes):
        raise CorgiError("unsettled", "groups or nodes have changed meanwhile")
    return view._replace(further=(*view.further, founders))


def _change_invite(view: View, digest: str, invite: object) -> None:
    if invite is None:
        if view.invites.pop(digest, None) is None:
            raise CorgiError("authentication-failed", "nobody was invited by this word, or somebody has used it")
        return
    assert isinstance(invite, Invite)
    if digest not in view.invites and len(view.invites) >= INVITES_MAX:
        raise CorgiError("invalid-argument", f"{INVITES_MAX} words are waiting for nodes")
    view.invites[digest] = invite


def _change_place(view: View, group: GroupId, place: object) -> None:
    if place is None:
        view.places.pop(group, None)
        return
    assert isinstance(place, Place)
    if group >= GROUPS_MAX or len(set(place.nodes)) != len(place.nodes):
        raise CorgiError("invalid-argument", "a place names each node once, and a group")
    view.places[group] = place
