"""The audit entries of the requests that change the cluster."""

from corgi.broker.access.entries import Entry, NameOf, detail
from corgi.wire import node_messages as n


def audit_invite(request: n.InviteNode, _: NameOf) -> Entry:
    return "invite-node", "", detail(count=request.count, replaces=request.replaces or None)


def audit_drain(request: n.DrainNode, _: NameOf) -> Entry:
    action = "cancel-drain" if request.stay else "drain-node"
    return action, str(request.node), detail(force=request.force or None)


def audit_remove(request: n.RemoveNode, _: NameOf) -> Entry:
    return "remove-node", str(request.node), ""


def audit_set_groups(request: n.SetGroups, _: NameOf) -> Entry:
    return "set-groups", "", detail(groups=request.groups)


def audit_set_replicas(request: n.SetReplicas, _: NameOf) -> Entry:
    return "set-replicas", "", detail(replicas=request.replicas)


def audit_configure(request: n.ConfigureCluster, _: NameOf) -> Entry:
    return "configure-cluster", "", detail(**{key: value or "" for key, value in request.changes.items()})


def audit_pause(request: n.PauseMoves, _: NameOf) -> Entry:
    action = "pause-moves" if request.paused else "resume-moves"
    return action, "", ""
