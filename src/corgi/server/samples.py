"""The metrics of a running node, as Prometheus samples."""

from collections import Counter
from collections.abc import Iterator

from corgi.base.cluster.impairments import Cause
from corgi.broker.consumers.lags import lags
from corgi.broker.node.internal_errors import set_aside
from corgi.broker.node.limit_table import limit_uses
from corgi.broker.node.probes import groups_served
from corgi.broker.node.status import memory_gauges, placement_gauges
from corgi.broker.service.scopes import Kind
from corgi.server.metrics import Sample
from corgi.server.runtime.disk_forecast import FORECAST_S_MAX
from corgi.server.runtime.drive import Driver


def samples(driver: Driver) -> Iterator[Sample]:
    """Yield all samples. This runs on the node's event loop, so they are consistent."""
    yield from _node(driver)
    yield from _progress(driver)
    yield from _groups(driver)
    yield from _internal_errors(driver)
    yield from _damage(driver)
    yield from _disk(driver)
    yield from _memory(driver)
    yield from _consumers(driver)
    yield from _limits(driver)
    yield from _tls(driver)
    yield from _providers(driver)
    for name, value in (memory_gauges(driver.node) | placement_gauges(driver.node)).items():
        yield Sample(name, value)
    services = driver.node.services
    for service in (
        services.fetches,
        services.spools,
        services.queues,
        services.polls,
        services.settling,
        services.led_partitions,
        services.queue_files,
        services.key_indexes,
        services.key_lookups,
        services.deduplication,
        services.scheduler,
        services.mirrors,
        services.chunking,
        services.offloading,
        services.object_storage,
    ):
        for name, value in driver.node.requests.gauges_of(service).items():
            yield Sample(name, value)
    node = driver.node
    for name, value in (node.storage.snapshots.gauges() | node.backups.gauges() | node.timekeeper.gauges()).items():
        yield Sample(name.removesuffix("_s") + "_seconds" if name.endswith("_s") else name, value)
    for peer, connected, silent_s, offset_ms in driver.node.peer_status():
        label = (("peer", str(peer)),)
        yield Sample("peer_connected", float(connected), label)
        yield Sample("peer_silent_seconds", silent_s, label)
        yield Sample("peer_clock_offset_seconds", offset_ms / 1000, label)


def _node(driver: Driver) -> Iterator[Sample]:
    statistics = driver.statistics()
    yield Sample("voting", float(driver.node.recovery.identity.voting and driver.node.disk_space.any))
    yield Sample("loop_turns", statistics.turns, counter=True)
    yield Sample("loop_lag_seconds", statistics.lag_s)
    yield Sample("loop_lag_max_seconds", statistics.lag_max_s)
    yield Sample("loop_late_ratio", driver.node.detector.stalls.own_share)
    yield Sample("client_connections", statistics.clients.clients)
    yield Sample("clients_max", driver.client_limit.limit)
    yield Sample("client_output_bytes", statistics.clients.output_bytes)
    yield Sample("client_connections_refused", statistics.clients.refused, counter=True)
    yield Sample("client_connections_cut_off", statistics.clients.cut_off, counter=True)
    for listener, kafka in statistics.kafka:
        label = (("listener", listener),)
        yield Sample("kafka_connections", kafka.clients, label)
        yield Sample("kafka_output_bytes", kafka.output_bytes, label)
        yield Sample("kafka_connections_accepted", kafka.accepted, label, counter=True)
        yield Sample("kafka_connections_refused", kafka.refused, label, counter=True)
        yield Sample("kafka_connections_cut_off", kafka.cut_off, label, counter=True)
    for name, value in sorted(driver.node.counters.items()):
        yield Sample("events", value, (("name", name),), counter=True)


def _progress(driver: Driver) -> Iterator[Sample]:
    progress = driver.node.election.progress
    causes = Counter(impairment.cause for impairment in progress.vitals.impairments)
    for cause in Cause:
        yield Sample("impairments", causes[cause], (("cause", cause.value),))
    gauges = progress.gauges()
    yield Sample("rest_seconds", gauges["rest_s"])
    yield Sample("replica_lag_bytes", gauges["replica_lag_bytes"])
    yield Sample("replica_lag_seconds", gauges["replica_lag_s"])
    yield Sample("groups_throttled", gauges["groups_throttled"])
    yield Sample("log_sync_lasting_seconds", gauges["lasting_sync_s"])
    yield Sample("link_waiting_bytes", gauges["link_waiting_bytes"])
    yield Sample("output_blocked", gauges.get("output_blocked", 0.0))
    yield Sample("output_lines_dropped", gauges.get("output_lines_dropped", 0.0), counter=True)


def _groups(driver: Driver) -> Iterator[Sample]:
    for number, served in groups_served(driver.node).items():
        yield Sample("group_available", float(served), (("group", str(number)),))
    for group in driver.node.groups:
        replica, label = group.replica, (("group", str(group.id)),)
        yield Sample("group_pending_commands", len(group.proposals), label)
        if not group.is_serving:
            continue
        yield Sample("group_leading", float(replica.leading), label)
        yield Sample("group_chosen_slot", replica.prefix, label)
        yield Sample("group_open_slots", replica.open_slots, label)
        yield Sample("group_leadership_changes", replica.leadership_changes, label, counter=True)
        yield Sample("group_live_bytes", group.slots.live_bytes, label)


def _internal_errors(driver: Driver) -> Iterator[Sample]:
    node = driver.node
    entries = set_aside(node.scopes, node.groups, node.recovery.stopped_groups.causes)
    for kind in Kind:
        label = (("scope", kind.value),)
        yield Sample("internal_errors", node.scopes.totals[kind], label, counter=True)
        yield Sample("set_aside", sum(entry.scope == kind for entry in entries), label)


def _damage(driver: Driver) -> Iterator[Sample]:
    node = driver.node
    yield Sample("values_missing", node.storage.repairs.wanted)
    yield Sample("values_lost", len(node.storage.repairs.lost))
    yield Sample("scrub_segment", node.storage.scrubber.segment)
    passed_at = node.storage.scrubber.passed_at
    yield Sample("scrub_pass_age_seconds", -1.0 if passed_at is None else node.clock.now() - passed_at)


def _memory(driver: Driver) -> Iterator[Sample]:
    memory = driver.node.services.memory
    for name, value in memory.gauges().items():
        yield Sample(name, value)
    for use, size in memory.uses().items():
        yield Sample("memory_use_bytes", size, (("use", use),))


def _consumers(driver: Driver) -> Iterator[Sample]:
    node = driver.node
    topics = node.meta.topics
    names = {number: topic.name for number, topic in topics.by_id.items()}
    started = node.services.started_groups.of
    for group, topic, messages, behind_s in lags(node.groups, names, node.wall_ms(), node.elapsed_ms, started):
        labels = (("group", group), ("topic", topic))
        yield Sample("consumer_lag", messages, labels)
        yield Sample("consumer_behind_seconds", behind_s, labels)


def _limits(driver: Driver) -> Iterator[Sample]:
    for use in limit_uses(driver.node.services):
        yield Sample("limit_used_ratio", use.ratio, (("limit", use.name),))


def _providers(driver: Driver) -> Iterator[Sample]:
    failing = driver.node.counters.get("identity_providers_failing")
    if failing is not None:
        yield Sample("identity_providers_failing", failing)


def _tls(driver: Driver) -> Iterator[Sample]:
    tls = driver.tls
    if tls.identity is None:
        return
    yield Sample("tls_certificate_valid_seconds", tls.identity.expires_at_s - driver.node.wall_ms() / 1000)
    yield Sample("tls_files_rejected", float(bool(tls.rejected)))
    yield Sample("tls_handshakes", tls.handshakes, counter=True)
    yield Sample("tls_handshake_failures", tls.failures, counter=True)
    yield Sample("tls_handshakes_pending", tls.pending)


def _disk(driver: Driver) -> Iterator[Sample]:
    disk = driver.disk.statistics()
    yield Sample("log_writes", disk.writes, counter=True)
    yield Sample("log_bytes", disk.bytes, counter=True)
    yield Sample("log_syncs", disk.syncs, counter=True)
    yield Sample("log_pending_bytes", disk.pending_bytes)
    yield Sample("log_full", float(disk.full))
    yield Sample("disk_available_bytes", driver.node.counters.get("disk_available_bytes", 0))
    yield Sample("disk_full_in_seconds", driver.node.counters.get("disk_full_in_s", FORECAST_S_MAX))
    yield Sample("log_unsynced_seconds", driver.disk.unsynced_age())
    for quantile, value in (("0.5", disk.sync_p50_s), ("0.99", disk.sync_p99_s), ("1", disk.sync_max_s)):
        yield Sample("log_sync_seconds", value, (("quantile", quantile),))
    for quantile, value in (("0.5", disk.release_p50_s), ("0.99", disk.release_p99_s)):
        yield Sample("log_release_seconds", value, (("quantile", quantile),))
