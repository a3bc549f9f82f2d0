"""Topics with typed results in the synchronous API."""

import threading
from typing import Unpack

from corgi.client.blocking import limits
from corgi.client.blocking.generated.job_topic import JobTopicForwarders
from corgi.client.blocking.run import run_in_threads
from corgi.client.consume.defaults import THREAD_CONCURRENCY
from corgi.client.consume.handlers.runner import BlockingHandler, RunStatistics
from corgi.client.consume.options import HandlerOptions


class JobTopic[V, R](JobTopicForwarders[V, R]):
    """The synchronous form of `corgi.JobTopic`."""

    def run(
        self,
        handler: BlockingHandler[V],
        *,
        group: str,
        concurrency: int = THREAD_CONCURRENCY,
        stop: threading.Event | None = None,
        **options: Unpack[HandlerOptions],
    ) -> RunStatistics:
        """Like `Corgi.run` of this module, with decoded values and encoded results."""
        merged = {**options, "group": group, "concurrency": concurrency}
        return self._thread.call(lambda: run_in_threads(self._topic.run, handler, stop, merged), limits.UNLIMITED)
