"""The binding of certificate names to node ids. A valid certificate alone does not make its holder a node.

A node's name is the one recorded when it joined, else the one in the configuration, else the default for its id.
Recorded names outlive their nodes, so that the certificate of a removed node stays refused.
"""

from collections.abc import Callable

from corgi.base.auth.node_names import default_name, is_invited_name
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.broker.options import NodeOptions
from corgi.core.state.metadata.nodes import View


class NodeNames:
    """Answers from the node's options and the node records that ``view`` returns."""

    def __init__(self, options: NodeOptions, view: Callable[[], View]) -> None:
        self._cluster = options.cluster
        self._configured = options.certificate_names
        self._view = view
        self._provisional: dict[NodeId, str] = {}  # nodes that joined after everything in the local records

    def name_of(self, node: NodeId) -> str:
        """Return the name that the node's certificate must have."""
        return self.explicit_name_of(node) or default_name(node, self._cluster)

    def explicit_name_of(self, node: NodeId) -> str:
        """Return the node's name, or "" if it has the default name."""
        view = self._view()
        provisional = self._provisional.get(node, "") if node > view.highest else ""
        return view.names.get(node) or self._configured.get(node) or provisional

    def is_removed(self, node: NodeId) -> bool:
        """Return whether the node was once a member and no longer is."""
        view = self._view()
        return 0 < node <= view.highest and node not in view.nodes

    def removed_names(self) -> tuple[str, ...]:
        """Return the names that belonged only to nodes that were removed."""
        nodes = self._known()
        in_use = {self.name_of(node) for node in nodes if not self.is_removed(node)}
        return tuple(sorted(set(map(self.name_of, nodes)) - in_use))

    def check(self, node: NodeId, name: str) -> None:
        """Raise "certificate-refused" unless ``name`` is the name of ``node``. An empty name means no certificate."""
        if name != (expected := self.name_of(node)):
            found = f"the certificate is named {name!r}" if name else "no certificate was presented"
            raise CorgiError(
                "certificate-refused", f"node {node} must have a certificate named {expected!r}, but {found}"
            )

    def check_joining(self, name: str) -> None:
        """Raise "certificate-refused" if the name belonged only to nodes that were removed.

        A member's name may join again, because the processes of one machine share a certificate.
        """
        holders = self._holders(name)
        if holders and all(map(self.is_removed, holders)):
            what = f"the certificate {name!r} belongs to node {holders[0]}, which was removed"
            raise CorgiError("certificate-refused", what, hint="create a new one with: corgi node invite --host --ca")

    def assume(self, node: NodeId, name: str) -> None:
        """Bind an unused invited name to an unknown node, until the records say otherwise. Other names are ignored."""
        if is_invited_name(name, self._cluster) and not self._holders(name) and node not in self._provisional:
            self._provisional[node] = name

    def _holders(self, name: str) -> list[NodeId]:
        return [node for node in sorted(self._known()) if self.name_of(node) == name]

    def _known(self) -> set[NodeId]:
        return {*map(NodeId, range(1, self._view().highest + 1)), *self._configured, *self._provisional}
