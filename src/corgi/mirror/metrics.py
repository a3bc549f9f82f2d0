"""The Prometheus metrics of a running mirror."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import override

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from corgi.base.errors import CorgiError
from corgi.client.admin.mirrors import MirroredTopic, consumer_groups
from corgi.mirror.copier import Totals

STATES = ("following", "stalled", "stopped", "missing", "promoted")


class MirrorMetrics(Collector):
    """Exports ``totals`` and the state of the topics. Scrapes run in another thread."""

    def __init__(self, totals: Totals) -> None:
        self._totals = totals
        self._topics: Sequence[MirroredTopic] = ()

    def update(self, topics: Sequence[MirroredTopic]) -> None:
        self._topics = topics

    @override
    def collect(self) -> Iterator[Metric]:
        totals = self._totals
        yield CounterMetricFamily("corgi_mirror_messages", "Messages that this process has copied.", totals.messages)
        yield CounterMetricFamily("corgi_mirror_bytes", "Bytes that this process has copied.", totals.bytes)
        yield CounterMetricFamily("corgi_mirror_errors", "Failed reads and writes of partitions.", totals.errors)
        lag = GaugeMetricFamily("corgi_mirror_lag_messages", "Offsets that the copy lacks.", labels=["topic"])
        age = GaugeMetricFamily("corgi_mirror_lag_seconds", "Time since the copy was complete.", labels=["topic"])
        state = GaugeMetricFamily("corgi_mirror_state", "1 for the topic's state.", labels=["topic", "state"])
        safe = GaugeMetricFamily("corgi_mirror_protected", "1 if the topic is protected.", labels=["topic"])
        skipped = GaugeMetricFamily("corgi_mirror_skipped_messages", "Offsets deleted uncopied.", labels=["topic"])
        jobs = GaugeMetricFamily("corgi_mirror_jobs_lag_seconds", "Age of the copied job state.", labels=["topic"])
        groups = GaugeMetricFamily("corgi_mirror_group_protected", "1 if its offsets are copied.", labels=["group"])
        topics = self._topics
        by_name = {one.name: one for one in sorted(topics, key=lambda one: not one.protected)}  # two sources, one name
        for topic in by_name.values():
            safe.add_metric([topic.name], topic.protected)
            for name in STATES:
                state.add_metric([topic.name, name], name == topic.state)
            if topic.state != "missing":
                lag.add_metric([topic.name], topic.lag)
                age.add_metric([topic.name], topic.lag_s)
                skipped.add_metric([topic.name], topic.skipped)
            if topic.jobs_lag_s is not None:
                jobs.add_metric([topic.name], topic.jobs_lag_s)
        for group in consumer_groups(topics):
            groups.add_metric([group.name], group.state == "following")
        yield from (lag, age, state, safe, skipped, jobs, groups)

    @contextmanager
    def served(self, host: str, port: int) -> Iterator[int]:
        """Serve the metrics over HTTP, and yield the port. Raises CorgiError "port-in-use"."""
        registry = CollectorRegistry()
        registry.register(self)
        try:
            server, thread = start_http_server(port, host, registry)
        except OSError as error:
            hint = "choose another address with --metrics"
            raise CorgiError("port-in-use", f"metrics cannot be served on {host}:{port}: {error}", hint=hint) from None
        try:
            yield server.server_port
        finally:
            server.shutdown()
            server.server_close()
            thread.join()
