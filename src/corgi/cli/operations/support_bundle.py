"""``corgi support-bundle``: collect diagnostics for a bug report, without secrets or messages."""

import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import Any
lazy import asyncio
lazy import platform
lazy import zipfile

lazy import msgspec

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected, run
from corgi.cli.exit_codes import Exit
from corgi.cli.operations.own_node import has_login, load_node, reaching, selects_cluster
from corgi.cli.output import OutputOption, print_json
from corgi.cli.terminal import say
lazy from corgi.cli.version_info import release_line
lazy from corgi.client.admin.health import check_health
lazy from corgi.server.config import KEYS, gather
lazy from corgi.server.recovery import recovery_token

REDACTED = "<redacted>"
PART_S = 10.0
_OTHER_NODES = "other-nodes"
# Text is copied only for these keys, so a key that is added later is redacted by default.
_PUBLIC_KEYS = frozenset({
    "data", "listen", "cluster_id", "cluster_name", "log_level", "log_format", "metrics_listen", "kafka_listen",
    "kafka_security", "kafka_mechanisms", "listen_without_authentication", "tls_mode", "authentication",
    "members", "address", "advertised", "label", "kafka",
})  # fmt: skip


def support_bundle(
    *,
    file: Path = Path("corgi-support.zip"),
    config: Path | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Write a ZIP file with diagnostics for a bug report.

    It holds the health report, node counters, topic and consumer group lists
    and version information. It holds names and addresses, but no messages,
    credentials or logs. Parts that cannot be collected are listed in errors.json.

    Example: corgi support-bundle --config /etc/corgi/corgi.toml

    JSON: {"file", "parts": [name], "errors": {name: text}}

    Parameters
    ----------
    file
        The file to create. It must not exist.
    config
        Include this node configuration and the CORGI_ variables that override it, with secrets redacted.
        Unless a cluster is selected, connect to this node. Write access to its data folder then takes the place
        of a login, but only on that node.
    """
    errors: dict[str, str] = {}
    system = {"corgi": release_line(), "python": platform.python_version(), "platform": platform.platform()}
    parts: dict[str, Any] = {"system": system | {"cpus": os.cpu_count()}}
    if config is not None:
        parts["config"] = redact(gather(config, os.environ, {})[0])
    try:
        with _target(cluster, config, errors) as target:
            run(_collect(target, parts, errors))
    except CorgiError as error:
        errors["cluster"] = error.code  # the message may quote a URL with a password
    if _OTHER_NODES in errors:
        parts.pop("health", None)  # it would call the nodes that refuse the login unreachable
    _write(file, parts | {"errors": errors})
    if output == "json":
        print_json({"file": str(file), "parts": list(parts), "errors": errors})
    else:
        for name, why in errors.items():
            say(f"warning: {name} could not be collected: {why}")
        say(f"wrote {file}; it contains host, topic and consumer group names, so review it before sharing")
    return Exit.OK


def redact(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return configuration values with everything redacted that is not known to be public."""

    def shown(key: str, value: Any) -> Any:
        if key == "members" and isinstance(value, list):
            return [redact(entry) if isinstance(entry, dict) else REDACTED for entry in value]
        public = isinstance(value, str) and key in _PUBLIC_KEYS and "@" not in value
        return value if public or (isinstance(value, int) and key in KEYS) else REDACTED

    return {key: shown(key, value) for key, value in values.items()}


@contextlib.contextmanager
def _target(cluster: str | None, config: Path | None, errors: dict[str, str]) -> Iterator[str | None]:
    """Yield the cluster to connect to: the selected one, or else the node of the configuration."""
    if config is None or selects_cluster(cluster):
        yield cluster
        return
    node, login = load_node(config), {}
    with contextlib.ExitStack() as stack:
        if node.authentication == "required" and not has_login():
            with contextlib.suppress(CorgiError):  # the node then reports the missing login
                login["token"] = stack.enter_context(recovery_token(Path(node.data)))
        if login and len(node.everyone) > 1:
            errors[_OTHER_NODES] = "they and the health report need a login: pass --profile, --user or --token"
        yield stack.enter_context(reaching(node, **login))


async def _collect(cluster: ClusterOption, parts: dict[str, Any], errors: dict[str, str]) -> None:
    async with connected(cluster) as mq:

        async def collect(name: str, query: Callable[[], Awaitable[object]]) -> None:
            try:
                parts[name] = await asyncio.wait_for(query(), PART_S)
            except (CorgiError, TimeoutError) as error:
                errors[name] = error.code if isinstance(error, CorgiError) else "timeout"

        await asyncio.gather(
            collect("health", lambda: check_health(mq)),
            collect("nodes", mq.status),
            collect("topics", mq.topics.list),
            collect("consumer-groups", mq.groups.list),
        )


def _write(file: Path, parts: Mapping[str, Any]) -> None:
    try:
        fd = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | getattr(os, "O_BINARY", 0), 0o600)
        with open(fd, "wb") as stream, zipfile.ZipFile(stream, "w", zipfile.ZIP_DEFLATED) as bundle:
            for name, part in parts.items():
                bundle.writestr(f"{name}.json", msgspec.json.format(msgspec.json.encode(part, enc_hook=str)))
    except OSError as error:
        what = f"{file} cannot be created: {error.strerror}"
        raise CorgiError("output-failed", what, hint="choose another path with --file") from None
