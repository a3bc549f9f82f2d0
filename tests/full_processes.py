"""Three node processes whose disks can be made full, without privileges."""

import json
import os
from pathlib import Path
from typing import Any

import corgi
from corgi.lab.chaos.node_process import CHANGED, SUFFIX, FaultSettings
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

FILLER = "filler"


class FullCluster(ProcessCluster):
    def __init__(self, folder: Path, **options: Any) -> None:
        super().__init__(folder, nodes=3, groups=2, program=("corgi.lab.chaos.node_process",), **options)

    def fill(self, **login: Any) -> None:
        """Let no node create another segment, and publish until each has begun its last one."""

        def is_full() -> bool:
            if all(reply.counters["disk_full"] for reply in mq.status()):
                return True
            mq.publish(FILLER, os.urandom(50_000))
            return False

        for node in self.nodes:
            node.config.with_suffix(SUFFIX).write_text(json.dumps(FaultSettings(full=True)._asdict()))
            os.kill(node.pid, CHANGED)
        with corgi.connect_sync(self.native, publish_timeout=2, request_timeout=PATIENCE_S, **login) as mq:
            mq.topics.create(FILLER, partitions=1)
            try:
                while not is_full():
                    pass
            except corgi.CorgiError:
                eventually_sync(lambda: "disk-full" in {finding["code"] for finding in mq.health()["findings"]})
