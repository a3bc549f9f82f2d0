"""The alert rules and the dashboard, evaluated by promtool on scrapes of a real cluster."""

import asyncio
import json
import re
import ssl
import subprocess
import urllib.request
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

import corgi
from corgi.lab.bench.tls import TlsCluster
from corgi.server.local_node import LocalNode
from corgi.server.ports import reserve_free
from process_cluster import patient_options
from waiting import PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.integration("promtool")]

MONITORING = Path(__file__).parents[2] / "deploy" / "monitoring"
GROUPS = 2
MINUTES = 70  # longer than any alert's `for`
SAMPLE = re.compile(r"^(corgi_\w+)(?:\{(.*)\})? (\S+)$", re.MULTILINE)

Scrapes = dict[int, str]  # by node; a stopped node has none


class Outage(NamedTuple):
    healthy: Scrapes
    failing_jobs: Scrapes
    one_down: Scrapes
    two_down: Scrapes


class MonitoredCluster(TlsCluster):
    """Three nodes with TLS and metrics listeners."""

    def ports_known(self) -> None:
        super().ports_known()
        self._reserved.append(reserve_free(len(self.nodes)))
        self._metrics_ports = dict(enumerate(self._reserved[-1].ports, 1))

    def program(self, node: LocalNode) -> tuple[str, ...]:
        return (*super().program(node), f"--metrics-listen=127.0.0.1:{self._metrics_ports[node.node]}")

    def scrape(self, node: int) -> str:
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.ca))
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
        with opener.open(f"https://127.0.0.1:{self._metrics_ports[node]}/metrics", timeout=PATIENCE_S) as response:
            return str(response.read().decode())

    async def scrapes_with(self, **totals: int) -> Scrapes:
        """Scrape the running nodes until these metrics have these sums."""

        def matching() -> Scrapes | None:
            found = {node.node: self.scrape(node.node) for node in self.nodes if node.process.poll() is None}
            text = "".join(found.values())
            return found if all(total(text, name) == wanted for name, wanted in totals.items()) else None

        return await eventually(matching, str(totals))


def total(text: str, name: str) -> float:
    return sum(float(value) for found, _, value in SAMPLE.findall(text) if found == f"corgi_{name}")


def promtool(*arguments: object, stdin: str = "") -> None:
    words = ["promtool", *map(str, arguments)]
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


async def add_failing_jobs(mq: corgi.Corgi) -> None:
    """Create one queue for each job alert, and a paused one, which must raise none."""
    for topic in ("dead", "retrying", "unattended", "paused"):
        await mq.topics.create(topic, queues=True, cleanup="settled", cleanup_groups="workers")
        await mq.publish(topic, b"job", key="k", timestamp=datetime.now(UTC) - timedelta(hours=1))
    await mq.queues.pause("paused", group="workers")
    for topic, action in (("dead", "reject"), ("retrying", "retry")):
        [job] = await mq.leases.receive(topic, group="workers", wait=PATIENCE_S, lease="1h")
        assert await mq.leases.settle(topic, [corgi.Verdict(job.receipt, action, "1h")]) == [None]


async def record(cluster: MonitoredCluster) -> Outage:
    async with corgi.connect(cluster.url) as mq:
        await mq.topics.create("orders", partitions=1, max_bytes=2**30)
        for value in (b"one", b"two"):
            await mq.publish("orders", value)
        async with mq.subscribe("orders", group="billing", start="earliest") as messages:
            (await anext(aiter(messages))).ack()
        groups = len((await mq.status())[0].groups)
        settings: dict[str, Any] = {"queues": True, "cleanup": "settled", "cleanup_groups": "sqs"}
        await mq.topics.create("failures", **settings)
        await mq.topics.create("idle", redrive_topic="failures", redrive_attempts=1, **settings)
        await mq.queues.pause("idle", group="sqs")
    healthy = await cluster.scrapes_with(
        voting=3,
        peer_connected=6,
        group_available=GROUPS,
        groups_under_replicated=0,
        consumer_lag=1,
        jobs_paused=1,
        jobs_redrive_topic=1,
    )
    async with corgi.connect(cluster.url) as mq:
        await add_failing_jobs(mq)
        failing_jobs = await cluster.scrapes_with(jobs=4, jobs_paused=2, group_available=GROUPS)
        for topic in ("dead", "retrying", "unattended", "paused"):
            await mq.topics.delete(topic)
    await cluster.scrapes_with(jobs=0, consumer_lag=1)
    cluster.kill(3)
    one_down = await cluster.scrapes_with(peer_connected=2, group_available=GROUPS, groups_under_replicated=groups)
    cluster.kill(2)
    return Outage(healthy, failing_jobs, one_down, await cluster.scrapes_with(peer_connected=0))


@pytest.fixture(scope="module")
def outage(tmp_path_factory: pytest.TempPathFactory) -> Outage:
    with MonitoredCluster(patient_options(tmp_path_factory.mktemp("cluster"), groups=GROUPS)) as cluster:
        return asyncio.run(record(cluster))


def evaluate(folder: Path, scrapes: Scrapes, expected: dict[str, dict[str, float]]) -> None:
    """Repeat the scrapes once a minute, and check the final results of expressions, given as labels and values."""
    series = {f'up{{job="corgi",instance="{node}"}}': str(int(node in scrapes)) for node in (1, 2, 3)}
    for node, text in scrapes.items():
        for name, labels, value in SAMPLE.findall(text):
            series[f'{name}{{job="corgi",instance="{node}",{labels}}}'] = f"{float(value):f}"
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": f"{value}x{MINUTES}"} for name, value in series.items()],
        "promql_expr_test": [
            {
                "expr": expression,
                "eval_time": f"{MINUTES}m",
                "exp_samples": [{"labels": labels, "value": value} for labels, value in samples.items()],
            }
            for expression, samples in expected.items()
        ],
    }
    run_rules(folder, test)


def run_rules(folder: Path, test: dict[str, Any]) -> None:
    (folder / "test.yaml").write_text(
        yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yaml")], "tests": [test]})
    )
    promtool("test", "rules", folder / "test.yaml")


def check_alerts(folder: Path, scrapes: Scrapes, *names: str, ignored: str = "") -> None:
    """Check which alerts fire. The speed of this machine's disk and clock is not judged."""
    unjudged = f"Corgi(SlowDisk|SyncsSlow|ShortOfCpu|DiskFilling|ClockSkew|{ignored})"
    firing = f'group by (alertname) (ALERTS{{alertstate="firing", alertname!~"{unjudged}"}})'
    evaluate(folder, scrapes, {firing: {f'{{alertname="Corgi{name}"}}': 1 for name in names}})


def test_a_scrape_is_well_formed_and_has_every_monitored_metric(outage: Outage) -> None:
    for text in outage.healthy.values():
        # promtool wants that label only on summaries, but the released latency metrics are gauges.
        promtool("check", "metrics", stdin=text.replace("quantile=", "percentile="))
    named = set(re.findall(r"corgi_\w+", "".join(path.read_text() for path in MONITORING.iterdir())))
    assert named <= {name for text in outage.healthy.values() for name, _, _ in SAMPLE.findall(text)}


def test_every_node_reports_the_size_of_a_topic(outage: Outage) -> None:
    assert all('corgi_topic_disk_bytes{topic="orders"}' in text for text in outage.healthy.values())


def test_every_panel_of_the_dashboard_has_data(outage: Outage, tmp_path: Path) -> None:
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    queries = [target["expr"].replace("$job", "corgi") for panel in panels for target in panel["targets"]]
    queries = [re.sub(r"\$(cluster|namespace|service)", "", query) for query in queries]  # without such a label
    evaluate(tmp_path, outage.healthy, {f"count({query}) > bool 0": {"{}": 1} for query in queries})


def test_a_healthy_cluster_raises_no_alert(outage: Outage, tmp_path: Path) -> None:
    check_alerts(tmp_path, outage.healthy)


@pytest.mark.parametrize(("left_s", "full", "alert"), [(3600, 0, "DiskFilling"), (0, 1, "DiskFull")])
def test_a_disk_raises_an_alert_before_it_is_full(tmp_path: Path, left_s: int, full: int, alert: str) -> None:
    scrape = f"corgi_disk_full_in_seconds {left_s}\ncorgi_log_full {full}\n"
    firing = 'group by (alertname) (ALERTS{alertstate="firing", alertname=~"CorgiDisk.*"})'
    evaluate(tmp_path, {1: scrape}, {firing: {f'{{alertname="Corgi{alert}"}}': 1.0}})


@pytest.mark.parametrize(
    ("metric", "normal", "slow", "alert"),
    [
        ("log_sync_lasting_seconds", 0.02, 0.1, "SyncsSlow"),
        ("loop_late_ratio", 0.05, 0.5, "ShortOfCpu"),
        ("groups_throttled", 0, 2, "PublishingThrottled"),
    ],
)
def test_slowness_of_most_nodes_raises_alerts(
    tmp_path: Path, metric: str, normal: float, slow: float, alert: str
) -> None:
    scrapes = {node: f"corgi_{metric} {value}\n" for node, value in enumerate([normal, slow, slow], 1)}
    firing = 'count by (alertname) (ALERTS{alertstate="firing"})'
    evaluate(tmp_path, scrapes, {firing: {f'{{alertname="Corgi{alert}"}}': 2.0}})


@pytest.mark.parametrize(("changes", "fires"), [("0 2 4 4 8 9x25", False), ("0+1x30", True)])
def test_only_lasting_leader_changes_raise_an_alert(tmp_path: Path, changes: str, fires: bool) -> None:
    series = [{"series": 'corgi_group_leadership_changes_total{group="0"}', "values": changes}]
    fired = 'count(count_over_time(ALERTS{alertname="CorgiLeadersUnstable",alertstate="firing"}[30m]))'
    checks = [{"expr": fired, "eval_time": "30m", "exp_samples": [{"value": 1}] if fires else []}]
    run_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": checks})


def test_failing_jobs_raise_alerts_that_name_their_queues(outage: Outage, tmp_path: Path) -> None:
    firing = 'group by (alertname, topic) (ALERTS{alertstate="firing", alertname=~"Corgi(DeadLetters|Jobs.*)"})'
    expected = {"DeadLetters": "dead", "JobsRetrying": "retrying", "JobsWithoutWorker": "unattended"}
    alerts = {f'{{alertname="Corgi{name}", topic="{topic}"}}': 1.0 for name, topic in expected.items()}
    evaluate(tmp_path, outage.failing_jobs, {firing: alerts})


@pytest.mark.parametrize(("workers", "alerts"), [(0, ["JobsWithoutWorker"]), (1, [])])
def test_job_behind_a_waiting_one_needs_a_worker(tmp_path: Path, workers: int, alerts: list[str]) -> None:
    labels = 'group="g",topic="t"'
    scrape = f"""
corgi_jobs{{{labels},state="running"}} 0
corgi_jobs{{{labels},state="ready"}} 1
corgi_jobs{{{labels},state="waiting"}} 1
corgi_jobs_workers{{{labels}}} {workers}
corgi_jobs_oldest_seconds{{{labels}}} 3600
"""
    firing = 'group by (alertname) (ALERTS{alertstate="firing", alertname=~"CorgiJobs.*"})'
    evaluate(tmp_path, {1: scrape}, {firing: {f'{{alertname="Corgi{name}"}}': 1.0 for name in alerts}})


@pytest.mark.parametrize(("ready", "failing_s", "alerts"), [(0, 5, []), (9, 1000, ["ConsumerBehind", "JobsRetrying"])])
def test_age_of_a_woken_flow_raises_no_alert(tmp_path: Path, ready: int, failing_s: int, alerts: list[str]) -> None:
    labels = 'group="g",topic="t"'
    scrape = f"""
corgi_jobs{{{labels},state="ready"}} {ready}
corgi_jobs{{{labels},state="running"}} 1
corgi_jobs{{{labels},state="retrying"}} 1
corgi_jobs{{{labels},state="waiting"}} 1
corgi_jobs_oldest_seconds{{{labels}}} 3600
corgi_jobs_failing_seconds{{{labels}}} {failing_s}
corgi_consumer_behind_seconds{{{labels}}} 3600
"""
    firing = 'group by (alertname) (ALERTS{alertstate="firing", alertname=~"Corgi(Jobs|Consumer).*"})'
    evaluate(tmp_path, {1: scrape}, {firing: {f'{{alertname="Corgi{name}"}}': 1.0 for name in alerts}})


QUEUE = 'group="g",topic="t"'
# For each alert, the series that make it fire. Only a leader reports them.
REPORTED_BY_LEADER = {
    "DeadLetters": {f'jobs{{{QUEUE},state="dead"': 3},
    "ConsumerBehind": {f"consumer_behind_seconds{{{QUEUE}": 3600},
    "JobsWithoutWorker": {f"jobs_oldest_seconds{{{QUEUE}": 3600, f'jobs{{{QUEUE},state="running"': 0},
    "JobsRetrying": {f"jobs_failing_seconds{{{QUEUE}": 3600, f'jobs{{{QUEUE},state="retrying"': 1},
    "LimitNearlyReached": {'limit_used_ratio{limit="timers"': 0.9},
    "UnderReplicated": {"groups_under_replicated{": 1},
    "UploadsLagging": {"upload_lag_seconds{": 600},
    "ObjectsLost": {"objects_lost{": 1},
    "ObjectStoreDisplaced": {"object_store_displaced{": 1},
    "ObjectMoveFailing": {"object_moves_failing{": 1},
}


# Alertmanager routes, silences and inhibitions match the labels of their scrape targets.
WITH_TARGET_LABELS = ("UnderReplicated", "UploadsLagging", "ObjectsLost", "ObjectStoreDisplaced", "ObjectMoveFailing")


def leaders_series(alert: str, *patterns: str) -> list[dict[str, str]]:
    """Return the series that make an alert fire. Each node has a pattern, with V for the value."""
    series = []
    for start, value in REPORTED_BY_LEADER[alert].items():
        separator = "" if start.endswith("{") else ","
        for node, pattern in enumerate(patterns, 1):
            name = f'corgi_{start}{separator}job="corgi",instance="{node}",team="shop"}}'
            series.append({"series": name, "values": pattern.replace("V", str(value))})
    return series


@pytest.mark.parametrize("alert", REPORTED_BY_LEADER)
def test_alert_outlasts_a_failover_and_resolves_with_its_cause(tmp_path: Path, alert: str) -> None:
    """Node 1 leads until minute 30, and node 2 from minute 34. The cause ends after minute 60."""
    series = leaders_series(alert, "Vx30 stale", "_x34 Vx26 0x15")
    firing = f'ALERTS{{alertname="Corgi{alert}",alertstate="firing"}}'
    checks = [
        {"expr": f"count_over_time(count({firing})[29m30s:1m])", "eval_time": "55m", "exp_samples": [{"value": 30}]},
        {"expr": f"count({firing})", "eval_time": "55m", "exp_samples": [{"value": 1}]},
        {"expr": firing, "eval_time": "66m", "exp_samples": []},
    ]
    run_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": checks})


@pytest.mark.parametrize("alert", WITH_TARGET_LABELS)
def test_alert_keeps_the_labels_of_its_target(tmp_path: Path, alert: str) -> None:
    firing = f'count(ALERTS{{alertname="Corgi{alert}",alertstate="firing",instance="1",team="shop"}})'
    checks = [{"expr": firing, "eval_time": "20m", "exp_samples": [{"value": 1}]}]
    run_rules(tmp_path, {"interval": "1m", "input_series": leaders_series(alert, "Vx20"), "promql_expr_test": checks})


@pytest.mark.parametrize("alert", ["DeadLetters", "UnderReplicated"])
def test_brief_cause_raises_no_alert(tmp_path: Path, alert: str) -> None:
    series = leaders_series(alert, "Vx3 0x30")
    checks = [{"expr": 'count_over_time(ALERTS{alertstate="firing"}[30m])', "eval_time": "30m", "exp_samples": []}]
    run_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": checks})


@pytest.mark.parametrize("label", ["cluster", "namespace", "service"])
def test_healthy_cluster_hides_no_outage_of_another(tmp_path: Path, label: str) -> None:
    series = [
        {"series": f'corgi_group_available{{job="corgi",{label}="{name}",group="0"}}', "values": f"{available}x10"}
        for name, available in (("production", 0), ("staging", 1))
    ]
    firing = f'group by (alertname, {label}) (ALERTS{{alertstate="firing"}})'
    expected = [{"labels": f'{{alertname="CorgiGroupWithoutLeader", {label}="production"}}', "value": 1}]
    checks = [{"expr": firing, "eval_time": "10m", "exp_samples": expected}]
    run_rules(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": checks})


def test_every_rule_keeps_clusters_apart() -> None:
    labels = re.findall(r"\b(?:by|on) \((.*?)\)", (MONITORING / "alerts.yaml").read_text())
    assert labels
    assert all(found.startswith("job, cluster, namespace, service") for found in labels)


def test_rules_have_only_fields_that_every_prometheus_2_knows() -> None:
    """Prometheus refuses to start with an unknown field, such as keep_firing_for before 2.42."""
    [group] = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
    fields = {field for rule in group["rules"] for field in rule}
    assert fields <= {"alert", "record", "expr", "for", "labels", "annotations"}


@pytest.mark.parametrize(("used", "alerts"), [(79, []), (80, ["NearlyFull"]), (100, ["NearlyFull", "Full"])])
def test_topic_raises_an_alert_before_it_is_full(tmp_path: Path, used: int, alerts: list[str]) -> None:
    scrape = f'corgi_topic_used_bytes{{topic="t"}} {used}\ncorgi_topic_max_bytes{{topic="t"}} 100\n'
    firing = 'group by (alertname) (ALERTS{alertstate="firing", alertname=~"CorgiTopic.*Full"})'
    evaluate(tmp_path, {1: scrape}, {firing: {f'{{alertname="CorgiTopic{name}"}}': 1.0 for name in alerts}})


def test_the_query_of_the_autoscaling_guide_counts_waiting_jobs(outage: Outage, tmp_path: Path) -> None:
    guide = MONITORING.parents[1] / "docs" / "guides" / "operations" / "autoscaling.md"
    [query] = re.findall(r"query: (.*)", guide.read_text())
    totals = {"unattended": 1, "retrying": 1, "dead": 0}
    evaluate(
        tmp_path,
        outage.failing_jobs,
        {query.replace("tasks", topic).replace("corgi-prod", ""): {"{}": n} for topic, n in totals.items()},
    )


@pytest.mark.parametrize(
    ("metric", "alert"),
    [
        ("object_store_failing", "UploadsLagging"),
        ("objects_lost", "ObjectsLost"),
        ("object_store_displaced", "ObjectStoreDisplaced"),
        ("object_moves_failing", "ObjectMoveFailing"),
    ],
)
def test_each_object_storage_fault_raises_its_alert(outage: Outage, tmp_path: Path, metric: str, alert: str) -> None:
    faulty = re.sub(rf"^(corgi_{metric}(?:\{{.*\}})?) \S+$", r"\1 1", outage.healthy[1], flags=re.MULTILINE)
    check_alerts(tmp_path, outage.healthy | {1: faulty}, alert)


def test_a_stopped_node_raises_alerts(outage: Outage, tmp_path: Path) -> None:
    check_alerts(tmp_path, outage.one_down, "NodeDown", "PeerUnreachable", "UnderReplicated")


def test_a_lost_majority_raises_alerts(outage: Outage, tmp_path: Path) -> None:
    alerts = ("NodeDown", "PeerUnreachable", "GroupWithoutLeader")
    check_alerts(tmp_path, outage.two_down, *alerts, ignored="UnderReplicated")  # only a leader reports that
    groups = 'count(ALERTS{alertname="CorgiGroupWithoutLeader"})'
    evaluate(tmp_path, outage.two_down, {groups: {"{}": GROUPS}})
