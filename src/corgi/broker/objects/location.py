"""The cluster's record of where its objects are, which serves the nodes that have no ``object_store`` setting."""

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import META, GroupId
from corgi.broker.objects.reach import Probe
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import write
from corgi.core.state.metadata.cluster_settings import STORE_LOCATION, STORE_TARGET
from corgi.core.state.metadata.nodes import encode_changes, settings_change, unchanged_since
from corgi.core.state.outcomes import Outcome

SUBMIT_S = 5.0
META_GROUP = GroupId(0)


class LocationRecord:
    """Any node with the setting records the first location. Only the leader of `__meta` records a changed one."""

    def __init__(self, host: ServiceHost, probe: Probe) -> None:
        self._host = host
        self._probe = probe
        self._recording: Future[Outcome] | None = None

    def advance(self) -> None:
        host = self._host
        own = host.options.object_store
        settings = host.meta.nodes.view.settings
        if self._recording is not None and not self._recording.done:
            return
        if not own or self._probe.succeeded_at is None:
            return
        may_change = STORE_LOCATION not in settings or host.groups[META_GROUP].replica.leading
        if may_change and settings.get(STORE_LOCATION) != own and not settings.get(STORE_TARGET):
            self._recording = self._record(STORE_LOCATION, own)

    def move_to(self, target: str) -> Future[Outcome]:
        """Record the location to which the leaders move their objects."""
        return self._record(STORE_TARGET, target)

    def _record(self, key: str, location: str) -> Future[Outcome]:
        host = self._host
        view = host.meta.nodes.view
        change = settings_change(dict(sorted({**view.settings, key: location}.items())))
        body = encode_data([(META, 0, encode_changes([unchanged_since(view), change], host.wall_ms()))])
        kind = CommandKind.DATA
        return write(host, META_GROUP, kind, body, timeout_s=SUBMIT_S, frees_space=True, fence=Unfenced.GUARDED)
