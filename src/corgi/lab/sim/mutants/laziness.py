"""Mutants that skip work which has become due, or tell a spare follower too much."""

from collections.abc import Callable
from typing import Any

from corgi.base.cluster.command import Buffer
from corgi.base.ids import NodeId
from corgi.broker.election.lead_table import LeadTable
from corgi.broker.replication.rounds import Rounds
from corgi.broker.service.delivering import DeliveryService
from corgi.core.paxos.messages import Accept
from corgi.lab.sim.mutants.mutant import SAFETY, Mutant

Patch = tuple[object, str, Callable[..., Any]]


def never_wake_delivery() -> Patch:
    return DeliveryService, "attach", lambda *_: None


def rest_through_changes_of_peers() -> Patch:
    return LeadTable, "activate_all", lambda _: None


def call_every_proposal_chosen() -> Patch:
    send_accept = Rounds.send_accept

    def boastful(self: Rounds, peer: NodeId, accept: Accept, value: Buffer) -> None:
        send_accept(self, peer, Accept(accept.group, accept.ballot, accept.slot, accept.slot), value)

    return Rounds, "send_accept", boastful


LAZINESS_MUTANTS: dict[str, Mutant] = {
    "delivery-not-woken": Mutant(
        "a service with work is on the ready list", (never_wake_delivery,), ("forgotten-work",)
    ),
    "rest-despite-peers": Mutant(
        "a Paxos group rests only while its peers are prompt",
        (rest_through_changes_of_peers,),
        ("forgotten-work",),
        0.5,
    ),
    "proposal-called-chosen": Mutant(
        "a spare gets a value as chosen only after a majority has voted", (call_every_proposal_chosen,), SAFETY
    ),
}
