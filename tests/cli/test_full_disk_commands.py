"""Every command on a full cluster: it works, or it says that the disks are full."""

import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from cyclopts import App

import corgi
from corgi.base.auth.credentials import SCRAM_SHA_256, Derivation, credential_of
from corgi.cli import connection
from corgi.cli.exit_codes import Exit
from corgi.cli.main import build, main
from corgi.testing.plugin import RunningBroker
from full_processes import FullCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

PASSWORD = "a long password"
LOGIN = {"user": "admin", "password": PASSWORD}
APP = """
import corgi
app = corgi.App("shop")
@app.job()
def bill() -> None: ...
"""
# They run in this order. After "=>" is a text that the command must fail with.
SCRIPT = """
status => the disk of node 1 is full
support-bundle --file {tmp}/bundle.zip
topic list
topic describe events
topic create more --partitions 1
topic alter more --config retention_ms=60000
topic delete more --yes
topic free-dedup-id events once
sub events --start earliest --until-end
sub events --group readers --start earliest --count 1
get jobs a
trace jobs --key a
events --start earliest --until-end
queue stats jobs --group workers
queue list jobs --group workers
queue top jobs --once
queue show jobs d --group workers
queue peek jobs d --group workers
group create workers jobs
queue pause jobs --group workers
queue resume jobs --group workers
queue configure jobs --group workers --concurrency 5
queue purge jobs d --group workers
job list jobs --group workers
job run-now jobs --all --state retrying --group workers
job cancel jobs/0@4 --group workers
job status {job}
job result {job}
job send {open_job} approval --value true
app check full_app:app
app apply full_app:app
dlq list jobs workers
dlq errors jobs workers
dlq show jobs workers 0-0
dlq retry jobs workers --id 0-0
dlq drop jobs workers --id 0-1
dlq replay jobs workers --id 0-2
timer list
timer cancel {timer}
schedule put nightly events tick --cron @yearly
schedule list
schedule fire nightly events => [disk-full]
schedule delete nightly events
tx list
tx settle {committed} --commit
tx settle {rolled_back} --rollback
group list
group describe workers
group filter set mail jobs '{{"type": "refund"}}'
group filter show mail
group filter remove mail jobs
group reset workers jobs --to earliest
group delete readers --yes
user add billing --publish events
user list
user grant billing --consume events
user revoke billing --consume events
user password billing
user drop-old-password billing
user quota billing --connections 5
user lock-out oidc:corp:user:ada
user remove billing
user import
user recover rescuer --data {folder} --cluster {node}
user whoami
user denials
user audit
token create admin
token list
token confirm
token revoke {token}
backup {tmp}/backup
backup resume
store status
store verify
store accept-loss --yes
store take-over
store move {tmp}/moved
store cancel-move
store fail-over {tmp}/moved --force
store detach --force
mirror run --from {source} --topics copied --dry-run
mirror promote --force --no-freeze --quiet-for 0s
mirror status
mirror compare --from {source}
mirror unfreeze
cluster settings retention_ms=604800000
cluster level
cluster tls
cluster tls init --dir {tmp}/ca
cluster tls renew --ca {tmp}/ca --cluster {node}
cluster tls client billing --ca {tmp}/ca --cluster {node}
cluster plan
cluster pause
cluster resume
cluster replicas 3
cluster groups 3
node list
node safe-to-stop 3 => node 1 is out of disk space
node safe-to-delete {folder} => node 1 is out of disk space
node invite
node replace 3
pub events {tmp}/password => [disk-full]
job submit calls --value call => [disk-full]
topic trim filler --before latest
node drain 3 --force
node remove 3
"""
# The commands that the script leaves out, by the reason. A name also stands for its subcommands.
EXEMPT = {
    "it contacts no cluster": (
        "backup list", "backup prune", "backup restore", "backup verify", "check", "cluster gateway-keys",
        "cluster init", "cluster recover", "cluster tls add-ca", "cluster tls drop-ca",
        "cluster tls gateway", "completion", "errors", "kubernetes init", "logout", "user check-token", "user entry",
        "version",
    ),
    "it runs nodes of its own": ("chaos", "dev", "kubernetes run", "node join", "server", "sim"),
    "it measures publishing": ("bench",),
    "it needs an identity provider, and asks the cluster only what user whoami does": ("login",),
    "it needs the names of pods, and makes the requests of node drain and node remove": (
        "kubernetes after-upgrade", "kubernetes before-upgrade",
    ),
    "it only calls mq.run, which tests/client/test_full_disk_consumers.py covers": ("worker",),
    "tests/gateway/test_full_disk_protocols.py runs the gateway": ("gateway",),
}  # fmt: skip


def commands_of(app: App, path: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the name of each command, without its aliases."""
    if app.default_command is not None:
        yield " ".join(path)
    names = {id(app[name]): name for name in reversed(list(app)) if not name.startswith("-")}
    for name in names.values():
        yield from commands_of(app[name], (*path, name))


def test_every_command_is_run_or_exempt() -> None:
    commands = list(commands_of(build()))
    exempt = [name for names in EXEMPT.values() for name in names]

    def command_of(line: str, names: list[str]) -> str:
        return max([name for name in names if f"{line} ".startswith(f"{name} ")], key=len, default="")

    in_script = {command_of(line, commands) for line in SCRIPT.strip().splitlines()}
    assert [command for command in commands if (command in in_script) == bool(command_of(command, exempt))] == []
    assert {command_of(command, exempt) for command in commands} >= set(exempt)


def mirror(source: RunningBroker, mq: corgi.sync.Corgi) -> None:
    """Copy the topic "copied" into the cluster."""
    with corgi.connect_sync(source.servers) as primary:
        primary.topics.create("copied", partitions=1)
        primary.publish("copied", b"first")
    words = [sys.executable, "-m", "corgi", "mirror", "run", "--from", f"corgi://{source.servers}"]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            eventually_sync(lambda: mq.mirrors() and mq.topics.offsets("copied") == {0: 1})
        finally:
            process.terminate()


def prepare(mq: corgi.sync.Corgi) -> dict[str, str]:
    """Create what the commands act on, and return the IDs."""
    mq.topics.create("events", partitions=1)
    mq.topics.create("jobs", queues=True, partitions=1)
    mq.topics.create("calls", queues=True, keyless=True, partitions=1, results="1h")
    mq.publish("events", b"first", dedup_id="once")
    for key in "abcde":
        mq.publish("jobs", b"job", key=key)
    for _ in range(3):
        [job] = mq.leases.receive("jobs", group="workers", limit=1, wait=PATIENCE_S)
        mq.leases.settle("jobs", [corgi.Verdict(job.receipt, "reject")])
    call = mq.submit("calls", b"call")
    stop = threading.Event()
    mq.run(lambda _: stop.set() or b"answer", "calls", group="workers", results=True, stop=stop)
    return {
        "job": call.id,
        "open_job": mq.submit("calls", b"open").id,
        "timer": mq.publish("events", b"later", delay="1h").id,
        "committed": mq.prepare("events", b"prepared", producer="shop").id,
        "rolled_back": mq.prepare("events", b"prepared", producer="shop").id,
        "token": mq.tokens.create("admin").id,
    }


def test_commands_on_a_full_cluster(
    tmp_path: Path, corgi_embedded: RunningBroker, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(command: str) -> tuple[int, str]:
        return main(shlex.split(command)), "".join(capsys.readouterr())

    (tmp_path / "password").write_text(PASSWORD)
    (tmp_path / "store").mkdir()
    (tmp_path / "full_app.py").write_text(APP)
    monkeypatch.syspath_prepend(tmp_path)
    configuration = f"""
        authentication = "off"
        first_admin = "admin"
        first_admin_password_file = "{tmp_path}/password"
        object_store = "{tmp_path}/store"
        [[users]]
        name = "configured"
        credentials = ["{credential_of(Derivation(SCRAM_SHA_256, b"secret", b"salt", 4096))}"]
    """
    monkeypatch.setattr(connection, "connected_to", partial(connection.connected_to, publish_timeout_s=1.0))
    with (
        FullCluster(tmp_path / "cluster", configuration=configuration) as cluster,
        corgi.connect_sync(cluster.native, **LOGIN) as mq,
    ):
        names = prepare(mq) | {"tmp": str(tmp_path), "source": f"corgi://{corgi_embedded.servers}"}
        names |= {"folder": str(cluster.node(3).folder), "node": cluster.node(3).native}
        for name, value in {"CLUSTER": cluster.native, "USER": "admin", "PASSWORD": PASSWORD}.items():
            monkeypatch.setenv(f"CORGI_{name}", value)
        mirror(corgi_embedded, mq)
        cluster.fill(**LOGIN)
        wrong = {}
        for line in SCRIPT.format(**names).strip().splitlines():
            command, _, failure = line.partition(" => ")
            code, output = run(command)
            if (code != Exit.OK) != bool(failure) or failure not in output:
                wrong[command] = output
        assert not wrong
