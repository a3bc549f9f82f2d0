"""The node processes and the gateway of one program, and their faults. Every method blocks."""

import itertools
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import corgi
from corgi.server.local_node import close_pipes
from model.states import Mismatch
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

CORGI = (sys.executable, "-m", "corgi")


class Processes(ExitStack):
    """A restore and a promotion replace ``cluster``, and with it ``gateway_url``."""

    def __init__(self, folder, *, nodes, has_gateway):
        super().__init__()
        self._folders = (folder / str(number) for number in itertools.count())
        self._options = {"nodes": nodes, "groups": 2, "kafka_port": 0}
        self._has_gateway = has_gateway
        self._in_service = self.enter_context(ExitStack())

    def start(self):
        self._switch_to(self._start_cluster())

    def kill(self, node):
        self.cluster.kill(node.node)
        self._start_again([node])

    def kill_all(self, _):
        self.cluster.kill(*[node.node for node in self.cluster.nodes])
        self._start_again(self.cluster.nodes)

    def restart(self, node):
        self.cluster.wait_for_replication()
        node.process.terminate()
        node.process.wait(PATIENCE_S)
        close_pipes(node.process)
        self._start_again([node])

    def backup_and_restore(self, _):
        backup = next(self._folders)
        _run("backup", backup, "--max-pause", 2_000, "--cluster", self.cluster.native)
        self._switch_to(self._start_cluster(backup))
        _run("backup", "resume", "--cluster", self.cluster.native)

    def planned_promotion(self, _):
        standby = self._start_cluster()
        with corgi.connect_sync(self.cluster.native) as mq:
            topics = {topic.name for topic in mq.topics.list() if not topic.name.startswith("_")}
        mirror = _running("mirror", "run", "--from", f"corgi://{self.cluster.native}", "--cluster", standby.native)
        with mirror, corgi.connect_sync(standby.native) as mq:
            eventually_sync(lambda: topics <= {copy.name for copy in mq.mirrors()}, mq.mirrors)
            _run("mirror", "promote", "--timeout", f"{PATIENCE_S}s", "--cluster", standby.native)
        self._switch_to(standby)

    def _start_cluster(self, backup=None):
        return self.enter_context(_Cluster(next(self._folders), backup, **self._options))

    def _switch_to(self, cluster):
        self._in_service.close()
        self.cluster = cluster
        self._in_service.callback(cluster.stop, grace_s=0)
        if self._has_gateway:
            gateway = _running("gateway", "--listen", "127.0.0.1:0", "--cluster", cluster.native)
            self.gateway_url = self._in_service.enter_context(gateway).stdout.readline().strip()
            assert self.gateway_url, "the gateway did not start"

    def _start_again(self, nodes):
        self.cluster.start_nodes(nodes)
        with corgi.connect_sync(self.cluster.native, request_timeout=PATIENCE_S) as mq:
            eventually_sync(lambda: all(group.leader for reply in mq.status() for group in reply.groups), mq.status)
        self.cluster.wait_for_replication()


class _Cluster(ProcessCluster):
    """A new cluster. With a backup, its nodes restore that before their first start."""

    def __init__(self, folder, backup, **options):
        super().__init__(folder, **options)
        self._backup = backup

    def start_nodes(self, nodes):
        for node in nodes:
            if self._backup and not node.bootstrapped:
                _run("backup", "restore", self._backup, "--config", node.config)
        super().start_nodes(nodes)


def _run(*words):
    result = subprocess.run([*CORGI, *map(str, words)], capture_output=True, text=True, check=False)
    if result.returncode:
        raise Mismatch(f"corgi {words[0]} fails", words, result.stdout, result.stderr)


@contextmanager
def _running(*words):
    with subprocess.Popen([*CORGI, *words], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        try:
            yield process
        finally:
            process.kill()
