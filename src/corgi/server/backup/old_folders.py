"""The check before an operator deletes a data folder: that of a node, or one that a restore or a recovery replaced.

Invariant: a folder passes only if it is known to belong to the cluster that answers, or to have been replaced by it.
"""

import os
from pathlib import Path
from typing import Any

from corgi.base.cluster.incarnation import Incarnation, same_history
from corgi.base.errors import CorgiError
from corgi.base.support.formatting import format_bytes
from corgi.client.admin.health import linked_nodes, survey
from corgi.server.backup.restore import REPLACED
from corgi.server.runtime.folder import IDENTITY, LOCK, SPOOL, Identity, lock_folder, read_identity
from corgi.server.runtime.spool import KEPT
lazy from corgi.client.corgi import Corgi

_UNRELATED = ("offsets-lost",)  # it also reports objects that were declared lost, which no data folder has


async def deletion_blockers(mq: Corgi, path: Path) -> list[str]:
    """Return why the data folder at this absolute path is still needed, or nothing.

    Raises:
        CorgiError: "data-folder-empty", "log-damaged", "invalid-configuration", or an error of the cluster.
    """
    try:
        identity = read_identity(path)
        successor = _successor(path)
        reasons = _user_of(path) + _spooled(path, identity, successor) + _damaged_spools(path) + _nested(path)
    except OSError as error:
        raise CorgiError("invalid-configuration", f"the data folder {path} cannot be read: {error}") from None
    nodes = await linked_nodes(mq)
    health = survey(mq.cluster, nodes, await mq.status(), await mq.nodes.plan())
    if _is_part_of(mq, identity) and identity.node in [node.node for node in nodes]:
        reasons += (await mq.nodes.safe_to_stop(identity.node)).reasons
    elif _is_part_of(mq, identity) or _is_replaced_by(mq, identity, successor):
        reasons += _problems(health)
    else:
        return [*reasons, f"it belongs to another cluster than {mq.cluster}, or to another history of it"]
    return reasons + _damage(health)


def _successor(path: Path) -> Identity | None:
    """Return the node that a restore or a recovery has put in the place of this folder's."""
    if path.name.startswith(REPLACED) and (path.parent / IDENTITY).exists():
        return read_identity(path.parent)
    return None


def _user_of(path: Path) -> list[str]:
    if not (path / LOCK).exists():
        return []
    try:
        os.close(lock_folder(path))
    except CorgiError as error:
        if error.code != "data-folder-in-use":
            raise
        return [error.message]
    return []


def _spooled(path: Path, identity: Identity, successor: Identity | None) -> list[str]:
    if successor is not None and _incarnation(identity).id in _incarnation(successor).replaces:
        return []  # the recovery has copied the spool
    files = list((path / SPOOL).iterdir()) if (path / SPOOL).exists() else []
    size = sum([file.stat().st_size for file in files if file.suffix == ".spool"])
    if not size:
        return []
    remedy = "move its files into spool/ of a stopped node of the same cluster, and start that node"
    return [f"{path / SPOOL} has {format_bytes(size)} of messages that may exist nowhere else: {remedy}"]


def _damaged_spools(path: Path) -> list[str]:
    files = sorted((path / SPOOL).glob(f"*{KEPT}"))
    return [f"{file} may have messages that could not be read: examine it, and remove it" for file in files]


def _nested(path: Path) -> list[str]:
    folders = sorted(path.glob(f"{REPLACED}*"))
    return [f"it contains {folder}, which needs its own check: delete that first, or move it" for folder in folders]


def _incarnation(identity: Identity) -> Incarnation:
    return identity.founding.incarnation or Incarnation()


def _is_part_of(mq: Corgi, identity: Identity) -> bool:
    current = mq._shell.core.routing.incarnation
    if identity.cluster != mq.cluster or current is None:
        return False
    return identity.founding.incarnation is None or same_history(_incarnation(identity).id, current)


def _is_replaced_by(mq: Corgi, identity: Identity, successor: Identity | None) -> bool:
    if successor is not None:
        return _is_part_of(mq, successor)
    return identity.cluster == mq.cluster and identity.founding.fenced


def _problems(health: dict[str, Any]) -> list[str]:
    """Return the cluster's problems. A restored cluster counts as unchecked until its operator has resumed it."""
    findings = [one for one in health["findings"] if one["code"] not in _UNRELATED]
    return [one["text"] for one in findings if one["severity"] == "problem" or one["code"] == "paused-after-restore"]


def _damage(health: dict[str, Any]) -> list[str]:
    damaged = [node["node"] for node in health["nodes"] if node["damage"]["missing"] or node["damage"]["lost"]]
    return [f"node {node} has damaged values, of which this folder may have the only intact copy" for node in damaged]
