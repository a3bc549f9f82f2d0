"""``corgi mirror``: copy topics from Kafka or another Corgi cluster, show the lag, and promote the copies."""

import contextlib
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal
lazy import asyncio

from cyclopts import App, Parameter
lazy import msgspec
lazy from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table, report_done, stderr_console
from corgi.cli.terminal import format_duration, one_line, plural, say
lazy from corgi.base.cluster.address import parse_address
lazy from corgi.base.mirroring.mirrors import CORGI_SCHEMES
lazy from corgi.cli.copies.mirror_report import print_report
lazy from corgi.cli.copies.mirror_status import print_comparison, print_frozen, print_status
lazy from corgi.client.admin import mirrors
lazy from corgi.client.admin.mirrors import MirroredTopic, frozen_topics
lazy from corgi.client.arguments import seconds_in
lazy from corgi.client.corgi import Corgi
lazy from corgi.client.tasks import start_task
lazy from corgi.client.transport.endpoint import TLS
lazy from corgi.client.transport.password_file import PasswordFile
lazy from corgi.client.transport.token_sources import ClientCredentials, CredentialsInFile, TokenFile, TokenSource
lazy from corgi.mirror.comparison import Compared, compare_topics
lazy from corgi.mirror.copier import Totals
lazy from corgi.mirror.freezing import check_abandoned
lazy from corgi.mirror.kafka.connection import Login
lazy from corgi.mirror.metrics import MirrorMetrics
lazy from corgi.mirror.omitted_parts import with_part_notes
lazy from corgi.mirror.opening import open_source
lazy from corgi.mirror.pace import Pace
lazy from corgi.mirror.plan import Selection, pattern
lazy from corgi.mirror.promotion import Promotion, Waits, promote_topics
lazy from corgi.mirror.report import survey
lazy from corgi.mirror.runner import Mirror
lazy from corgi.mirror.target import Target

PASSWORD_VARIABLE = "CORGI_FROM_PASSWORD"
WATCH_S = 1.0
BARS_MAX = 20
_UNITS = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "ki": 2**10, "mi": 2**20, "gi": 2**30}

Texts = Annotated[list[str] | None, Parameter(negative=(), json_list=False)]
Switch = Annotated[bool, Parameter(negative=())]

app = App(
    name="mirror",
    help="Copy topics from Kafka or another Corgi cluster, with their offsets.",
    help_epilogue="""Examples:

corgi mirror run --from kafka-1:9092 --topics 'orders.*'

corgi mirror status

corgi mirror promote""",
    help_format="plaintext",
)
ExcludeOption = Annotated[Texts, Parameter(help="A regular expression for topics to leave out. It can be repeated.")]


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class SourceOptions:
    """How to connect to the source.

    Parameters
    ----------
    from_tls
        Use TLS for the source. The next three imply it.
    from_ca
        The CAs to trust for the source, as a PEM file.
    from_cert
        A client certificate for the source, as a PEM file.
    from_key
        The private key of that certificate.
    from_user
        Log in to the source. The password is in CORGI_FROM_PASSWORD or --from-password-file.
    from_password_file
        A file that holds the password of --from-user. It is read again after a refused login.
    from_sasl
        The SASL mechanism of a Kafka source, for a password. Tokens use OAUTHBEARER.
    from_token_file
        Log in to the source with the access token in this file, which is read again for renewals.
    from_token_url
        Get access tokens from this token endpoint. --from-user and its password are the client's ID and secret.
    from_scope
        The scopes to request from --from-token-url, separated by spaces.
    from_audience
        The audience to request from --from-token-url.
    """

    from_tls: Switch = False
    from_ca: str | None = None
    from_cert: str | None = None
    from_key: str | None = None
    from_user: str | None = None
    from_password_file: Path | None = None
    from_sasl: Literal["plain", "scram-sha-256", "scram-sha-512"] = "scram-sha-512"
    from_token_file: Path | None = None
    from_token_url: str | None = None
    from_scope: str | None = None
    from_audience: str | None = None

    def login(self) -> Login:
        """Raises CorgiError "invalid-argument" for an incomplete login."""
        files = {"ca": self.from_ca, "cert": self.from_cert, "key": self.from_key}
        password = os.environ.get(PASSWORD_VARIABLE, "")
        if self.from_password_file is not None:
            try:
                password = self.from_password_file.read_text(encoding="utf-8").rstrip("\r\n")
            except (OSError, UnicodeError) as error:
                raise CorgiError("invalid-argument", f"--from-password-file cannot be read: {error}") from None
        if self.from_user and not password:
            hint = f"set {PASSWORD_VARIABLE}, or use --from-password-file"
            raise CorgiError("invalid-argument", "--from-user needs a password", hint=hint)
        tls = TLS(**files) if self.from_tls or any(files.values()) else None
        file = None if self.from_password_file is None else PasswordFile(str(self.from_password_file), password)
        token_source = self._token_source(password)
        if file is not None and isinstance(token_source, ClientCredentials):
            token_source = CredentialsInFile.of(token_source, file)
        if token_source is not None:
            return Login(tls, token_source=token_source)
        if not self.from_user:
            return Login(tls, self.from_sasl.upper())
        return Login(tls, self.from_sasl.upper(), self.from_user, password, password_file=file)

    def _token_source(self, secret: str) -> TokenSource | None:
        if self.from_token_file is not None and (self.from_user or self.from_token_url):
            raise CorgiError("invalid-argument", "--from-token-file excludes --from-user and --from-token-url")
        if self.from_token_url is None:
            if self.from_scope or self.from_audience:
                raise CorgiError("invalid-argument", "--from-scope and --from-audience need --from-token-url")
            return None if self.from_token_file is None else TokenFile(self.from_token_file)
        if not self.from_user:
            raise CorgiError("invalid-argument", "--from-token-url needs the client's ID in --from-user")
        scope = self.from_scope or ""
        return ClientCredentials(self.from_token_url, self.from_user, secret, scope, self.from_audience or "")


@app.command(name="run", help_epilogue="")
def run_(
    *,
    from_: Annotated[str, Parameter(name="--from")],
    topics: Texts = None,
    exclude: ExcludeOption = None,
    groups: Texts = None,
    exclude_groups: Texts = None,
    set_: Annotated[Texts, Parameter(name="--set")] = None,
    users: Switch = False,
    follow_deletions: Switch = False,
    rate: str | None = None,
    metrics: str | None = None,
    dry_run: Switch = False,
    source: SourceOptions | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Copy topics with their offsets, settings and consumer groups, and follow them until they are promoted.

    Example: corgi mirror run --from kafka-1:9092 --topics 'orders.*'

    JSON, with --dry-run: {"topics": [{"name", "action", "reason", "partitions", "offsets", "settings", "dropped"}],
    "groups", "groups_not_copied", "acls": [{"rule", "problem"}], "warnings"}

    Parameters
    ----------
    from_
        Kafka's bootstrap servers, or the corgi:// or corgis:// URL of a Corgi cluster.
    topics
        A regular expression for whole topic names. A queue includes its parts. Repeatable. Default: all topics.
    groups
        A regular expression for the consumer groups whose offsets and jobs are copied. Default: all.
    exclude_groups
        A regular expression for consumer groups to leave out, whose workers can then consume a standby. Repeatable.
    set_
        KEY=VALUE: replace a Kafka topic setting in every copy. KEY= leaves it out.
    users
        Also copy the users of a Corgi source, with their passwords and permissions. Both logins must be administrators.
    follow_deletions
        Delete a copy when its Corgi source deletes the topic, and copy a recreated topic again.
    rate
        The limit in bytes per second, such as 50MB.
    metrics
        HOST:PORT on which to serve Prometheus metrics.
    dry_run
        Only list what would be copied, and what has no equivalent in Corgi.
    """
    if users and not from_.startswith(CORGI_SCHEMES):
        hint = "give a corgi:// or corgis:// URL to --from, or create the users with: corgi user add"
        raise CorgiError("invalid-argument", f"--users cannot copy from the Kafka cluster {from_}", hint=hint)
    if follow_deletions and not from_.startswith(CORGI_SCHEMES):
        hint = "give a corgi:// or corgis:// URL to --from, or delete copies with: corgi topic delete"
        raise CorgiError("invalid-argument", f"--follow-deletions cannot follow the Kafka cluster {from_}", hint=hint)
    selection = Selection(pattern(topics or (), exclude or ()), pattern(groups or (), exclude_groups or ()))
    login, overrides = (source or SourceOptions()).login(), _overrides(set_ or ())
    pace = Pace(_rate(rate))

    async def work() -> int:
        async with connected(cluster) as mq, open_source(from_, login, overrides) as opened:
            mirror = Mirror(opened, Target(mq._shell), selection, _say, pace, users=users, deletions=follow_deletions)
            if dry_run:
                print_report(await survey(opened, await mirror.plan(), selection), output)
                return Exit.OK
            with contextlib.ExitStack() as stack:
                watchers = [stack.enter_context(_progress_bars())] if sys.stderr.isatty() else []
                if metrics is not None:
                    watchers.append(stack.enter_context(_metrics(mirror.totals, metrics)))
                if watchers:
                    stack.callback(start_task(_watch(mq, mirror.has_topic, watchers)).cancel)
                await mirror.run()
        return Exit.OK

    return run(work(), until_terminated=True)


@app.command(help_epilogue="")
def status(*, lenient: Switch = False, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show each selected topic and consumer group. The exit code is 3 unless all are known to be protected.

    Example: corgi mirror status

    JSON: {"topics": [{"name", "source", "state", "partitions", "copied", "lag", "lag_s", "problem", "protected",
    "lag_open", "jobs_lag_s", "skipped", "groups": [{"name", "state", "problem"}], "warnings", "notes", "healthy"}],
    "frozen": [{"name", "stage"}]}

    Parameters
    ----------
    lenient
        Accept a mirror that cannot copy job state or share groups, or cannot report what it copies.
    """

    async def work() -> tuple[list[MirroredTopic], dict[str, str]]:
        async with connected(cluster) as mq:
            topics = with_part_notes(await mq.mirrors(), await Target(mq._shell).topics())
            return topics, {info.name: info.settings.freeze for info in await frozen_topics(mq._shell)}

    topics, frozen = run(work())
    if output == "json":
        stages = [{"name": name, "stage": stage} for name, stage in frozen.items()]
        print_json({"topics": msgspec.to_builtins(topics), "frozen": stages})
    elif topics or frozen:
        print_status(topics)
        print_frozen(frozen)
    else:
        say("no mirrored topics; start a mirror with: corgi mirror run --from HOST:PORT")
    passed = [topic.healthy if lenient else topic.protected for topic in topics]
    return Exit.OK if all(passed) else Exit.UNHEALTHY


@app.command(help_epilogue="")
def promote(
    *,
    topics: Texts = None,
    exclude: ExcludeOption = None,
    force: Switch = False,
    keep_progress: Texts = None,
    freeze: Switch = False,
    no_freeze: Switch = False,
    drain_for: str = "10s",
    quiet_for: str = "6s",
    timeout: str = "10s",
    from_: Annotated[str | None, Parameter(name="--from")] = None,
    source: SourceOptions | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Freeze the source, complete the copies, and open them for writing. The exit code is 3 if the source grew late.

    Example: corgi mirror promote --topics 'orders.*'

    JSON: {"topics", "missing": [{"topic", "partition", "first", "end"}], "frozen", "problems", "warnings", "notes"}

    Parameters
    ----------
    topics
        A regular expression for whole topic names. A queue includes its parts. Repeatable. Default: all copies.
    force
        Promote even if the source is gone or the copy is incomplete, and report what is known to be missing.
    keep_progress
        A regular expression for topics that keep their progress although its results may not be copied. Repeatable.
    freeze
        Also freeze a source that is running despite --force, or whose topics are already promoted.
    no_freeze
        Leave the source open, now and later.
    drain_for
        How long to wait for running jobs and prepared messages before the source is frozen.
    quiet_for
        How long a source that is not frozen must keep its end offsets, committed offsets and jobs.
    timeout
        How long to wait for a copy that lags, and for the open transactions of a frozen source.
    from_
        The source, if it is not at the address that the mirror used.
    """
    if freeze and no_freeze:
        raise CorgiError("invalid-argument", "--freeze and --no-freeze contradict each other", hint="give one of them")
    wanted, login = Selection(pattern(topics or (), exclude or ())), (source or SourceOptions()).login()
    kept = Selection(pattern(keep_progress)) if keep_progress else None
    quiet_s = seconds_in(quiet_for, "--quiet-for")
    waits = Waits(
        lambda: asyncio.sleep(quiet_s), seconds_in(timeout, "--timeout"), seconds_in(drain_for, "--drain-for")
    )

    async def work() -> Promotion:
        async with connected(cluster) as mq:
            return await promote_topics(
                Target(mq._shell),
                wanted,
                lambda stored: open_source(from_ or stored, login),
                waits,
                force=force,
                freeze=freeze if freeze or no_freeze else None,
                keeps_progress=lambda name: kept is not None and kept.has_topic(name),
                say=_say,
            )

    done = run(work(), until_terminated=True)  # so that SIGTERM undoes the freeze too
    if output == "json":
        missing = [one._asdict() for one in done.missing]
        findings = {"problems": done.problems, "warnings": done.warnings, "notes": done.notes}
        print_json({"topics": done.topics, "missing": missing, "frozen": done.frozen, **findings})
    else:
        for text in (*done.problems, *done.warnings):
            say(one_line(f"warning: {text}"))
        for text in done.notes:
            say(one_line(f"note: {text}"))
        if done.missing:
            rows = [(one.topic, one.partition, one.first, one.end - 1) for one in done.missing]
            print_table(("topic", ">partition", ">first", ">last"), rows, title="Offsets that were not copied")
        say(f"promoted {plural(len(done.topics), 'topic')}" if done.topics else "the topics are already promoted")
        if done.frozen:
            say(f"froze {plural(len(done.frozen), 'topic')} in the source")
    return Exit.UNHEALTHY if done.missing and not force else Exit.OK


@app.command(help_epilogue="")
def compare(
    *,
    topics: Texts = None,
    exclude: ExcludeOption = None,
    check: Literal["copied", "frozen"] = "copied",
    from_: Annotated[str | None, Parameter(name="--from")] = None,
    source: SourceOptions | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """List the messages that a former source has, and its promoted copies lack. The exit code is 3 if there may be any.

    Example: corgi mirror compare --cluster west

    JSON: {"topics": [{"name", "source", "frozen", "uncopied": [{"partition", "first", "end", "stored_from"}],
    "problem", "may_grow"}]}

    Parameters
    ----------
    topics
        A regular expression for whole topic names. It can be repeated. Default: all promoted topics.
    check
        What the exit code 0 confirms: that all messages are copied, or that the source is frozen and cannot grow.
    from_
        The source, if it is not at the address that the mirror used.
    """
    wanted, login = Selection(pattern(topics or (), exclude or ())), (source or SourceOptions()).login()

    async def work() -> list[Compared]:
        async with connected(cluster) as mq:
            return await compare_topics(Target(mq._shell), wanted, lambda stored: open_source(from_ or stored, login))

    found = run(work())
    if output == "json":
        print_json({"topics": msgspec.to_builtins(found)})
    else:
        print_comparison(found)
    if check == "frozen":
        return Exit.OK if all(one.frozen and not one.may_grow for one in found) else Exit.UNHEALTHY
    return Exit.UNHEALTHY if any(one.uncopied or one.problem for one in found) else Exit.OK


@app.command(help_epilogue="")
def unfreeze(
    *,
    topics: Texts = None,
    exclude: ExcludeOption = None,
    standby: str | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> None:
    """Open the topics that a promotion has frozen. Run it against the source, if the promotion was abandoned.

    If the topics were promoted, both clusters then accept writes and run the same jobs. --standby prevents that.

    Example: corgi mirror unfreeze --cluster east --standby west

    JSON: {"topics"}

    Parameters
    ----------
    topics
        A regular expression for whole topic names. It can be repeated. Default: all frozen topics.
    standby
        The cluster that was to be promoted, written like --cluster. Open nothing unless its copies still follow.
    """
    wanted = Selection(pattern(topics or (), exclude or ()))

    async def work() -> list[str]:
        async with connected(cluster) as mq:
            frozen = await mirrors.frozen_topics(mq._shell)
            selection = wanted.with_parts({info.name: info.config for info in frozen})
            frozen = [info for info in frozen if selection.has_topic(info.name)]
            if standby is not None:
                async with connected(standby) as other:
                    await check_abandoned(frozen, Target(other._shell))
            names = [info.name for info in frozen]
            for name in names:
                await mirrors.unfreeze(mq._shell, name)
            return names

    names = run(work())
    text = f"unfroze {plural(len(names), 'topic')}" if names else "no selected topic is frozen in this cluster"
    report_done(output, {"topics": names}, text)


def _say(text: str) -> None:
    say(one_line(text))


Watcher = Callable[[Sequence["MirroredTopic"]], None]


async def _watch(mq: Corgi, selected: Callable[[str], bool], watchers: Sequence[Watcher]) -> None:
    """Pass the state of the selected topics to the watchers, regularly. It is empty while the cluster is down."""
    while True:
        topics = []
        with contextlib.suppress(CorgiError):
            topics = [topic for topic in await mq.mirrors() if selected(topic.name)]
        for watcher in watchers:
            watcher(topics)
        await asyncio.sleep(WATCH_S)


@contextlib.contextmanager
def _progress_bars() -> Iterator[Watcher]:
    """Yield a function that shows a bar for each of the topics with the most lag."""
    columns = (TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TextColumn("{task.fields[state]}"))
    with Progress(*columns, console=stderr_console(), transient=True, refresh_per_second=2) as bars:

        def show(topics: Sequence[MirroredTopic]) -> None:
            for task in bars.task_ids:
                bars.remove_task(task)
            for one in sorted(topics, key=lambda one: (not one.problem, -one.lag))[:BARS_MAX]:
                state = f"{one.state}, {one.lag:,} behind ({format_duration(one.lag_s)})" if one.lag else one.state
                done = max(one.copied, not one.lag and one.state != "missing")
                bars.add_task(one.name, total=max(1, done + one.lag), completed=done, state=state)

        yield show


@contextlib.contextmanager
def _metrics(totals: Totals, address: str) -> Iterator[Watcher]:
    metrics, listen = MirrorMetrics(totals), parse_address(address, what="--metrics")
    with metrics.served(listen.host, listen.port):
        yield metrics.update


def _overrides(pairs: Sequence[str]) -> dict[str, str]:
    for pair in pairs:
        if "=" not in pair[1:]:
            raise CorgiError("invalid-argument", f"--set needs KEY=VALUE, not {pair!r}", hint="--set retention.ms=-1")
    return {key: value for key, _, value in (pair.partition("=") for pair in pairs)}


def _rate(text: str | None) -> int:
    """Parse a number of bytes per second. None is no limit, 0."""
    if text is None:
        return 0
    match = re.fullmatch(r"(\d{1,15}(?:\.\d+)?) ?([kmg]i?)?b?(?:/s)?", text.lower())
    rate = int(float(match[1]) * _UNITS[match[2] or ""]) if match else 0
    if not rate:
        raise CorgiError("invalid-argument", f"--rate must be bytes per second, not {text!r}", hint="--rate 50MB")
    return rate
