"""An in-memory cluster that requires authentication, and its clients."""

from collections.abc import Sequence
from typing import Any

from corgi.base import levels
from corgi.base.auth.access import Kind
from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.directory import Directory, Edit, TokenRecord, UserRecord
from corgi.base.auth.policy import record_of
from corgi.base.auth.roles import expand, own_names
from corgi.base.auth.security import Security
from corgi.base.auth.tokens import digest_of
from corgi.base.errors import BY_NUMBER, CorgiError
from corgi.base.ids import NodeId
from corgi.client.transport.requests import error_in
from corgi.wire import user_messages as u
from memory_cluster import Cluster

ADMIN = UserRecord("admin", admin=True)
REQUIRED = Security(native="required", first_admin=ADMIN)


class Client:
    """A connection whose certificate names ``user``."""

    remote = "192.0.2.1:1"

    def __init__(
        self, cluster: Cluster, node: int, user: str = "", issued_ms: int = 2**62, expires_ms: int = 2**62
    ) -> None:
        self.cluster, self.node, self.certificate = cluster, cluster.nodes[NodeId(node)], user
        self.certificate_times = CertificateTimes(issued_ms, expires_ms)
        self.payload = b""
        self.closed = self.admitted = False
        self.error: CorgiError | None = None
        self.replies: list[Any] = []
        self.guard = self.node.services.users.guard(self)
        if user:
            self.ask(u.Login(u.CERTIFICATE))

    def ask(self, message: Any, payload: bytes = b"") -> Any:
        self.replies.clear()
        self.node.client_request(self.guard, 1, message, memoryview(payload))
        self.cluster.settle()
        for _ in range(100):
            if self.replies or self.closed:
                break
            self.cluster.run(0.05, 0.025)
        return self.replies[0] if self.replies else None

    def change(self, *edits: Edit, import_files: bool = False) -> str:
        error = self.ask(u.ChangeUsers(edits, import_files)).error
        return BY_NUMBER[error].code if error else ""

    def reply(self, _correlation: int, response: Any, payload: Sequence[Any] = ()) -> None:
        self.payload = b"".join(payload)
        self.replies.append(response)

    def code(self, message: Any, payload: bytes = b"") -> str:
        """Return the error code of the reply, or an empty string."""
        error = error_in(self.ask(message, payload))
        return error.code if error else ""

    def add(self, user: str, **roles: Any) -> None:
        """Add a user with these roles and its namespaces."""
        rules = [*expand(user, **roles), *own_names(user, Kind.GROUP), *own_names(user, Kind.TRANSACTIONAL_ID)]
        assert not self.change(Edit("add-user", user), Edit("grant", rules=tuple(map(record_of, rules))))

    def push(self, _message: Any, _payload: Sequence[Any]) -> None: ...

    def buffered(self) -> int:
        return 0

    def admit(self) -> None:
        self.admitted = True

    def protocol_failed(self, error: CorgiError) -> None:
        self.closed, self.error = True, error
        self.guard.lost()


def started(nodes: int = 3, founders: int = 0, security: Security = REQUIRED, groups: int = 1) -> Cluster:
    cluster = Cluster(nodes, groups=groups, founders=founders, rise_after_s=0.0)
    for node in cluster.nodes.values():
        node.services.users.authority.configure(security)
    for _ in range(40):
        cluster.run(0.25, 0.05)
        if all(node.groups[0].level == levels.NEWEST for node in cluster.nodes.values()):
            break
    return cluster


def copies(cluster: Cluster) -> list[Directory]:
    return [node.services.users.copy.directory for node in cluster.nodes.values()]


def token(secret: bytes, user: str = "app") -> Edit:
    return Edit("create-token", token=TokenRecord(digest_of(secret), user, 3_600_000))
