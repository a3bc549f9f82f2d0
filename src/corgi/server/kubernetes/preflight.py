"""Checks of the chart's values, made before they can stop a node or lock its commands out."""

from collections.abc import Callable, Mapping
from pathlib import Path

from corgi.base.errors import CorgiError
from corgi.server.assemble import check_certificate
from corgi.server.backup.stores import open_node_store
from corgi.server.config import check, gather, warnings_of
from corgi.server.kubernetes.members import Connect, ask_any
from corgi.server.kubernetes.pods import PodConfig, Pods
from corgi.wire.tls.certificates import name_of, read_certificates


def check_configuration(
    environment: Mapping[str, str], pods: Pods | None, report: Callable[[str], None], *, certificates: bool
) -> None:
    """Validate each pod's configuration, like ``corgi server --check-config``, and raise its errors.

    Without ``pods``, the configuration has its own members, and only the node that it names is checked.
    """
    values, warnings = gather(None, environment, {})
    if pods is None:
        configs = [check(values)]
    else:
        configs = [PodConfig(values | {"node": number}, pods.service).current() for number in pods.numbers]
    for warning in [*warnings, *warnings_of(configs[0])]:
        report(f"warning: {warning}")
    if configs[0].object_store:
        open_node_store(configs[0].object_store)
    for config in configs:
        if not certificates or config.tls.mode == "off":
            continue
        if any(Path(config.tls.cert).parent.glob("[!.]*")):
            check_certificate(config)
        else:  # a parent chart may create it in this upgrade
            report("warning: the Secret of tls.secretName does not exist, and a restarted pod will wait for it")


async def check_administrator(pod: PodConfig, certificate: Path, connect: Connect) -> None:
    """Raise CorgiError "invalid-configuration" if an empty pod could found a cluster that refuses ``certificate``."""
    config = pod.current()
    name = name_of(read_certificates(certificate)[0])
    users = [config.first_admin, *(user.name for user in config.users)]
    if name in users or not pod.requires_login:
        return
    others = [pod.pods.address(number) for number in pod.pods.numbers if number != pod.number]
    try:
        await ask_any(connect, others, lambda mq: mq.nodes.list())
    except CorgiError as error:
        what = (
            f"admin.name is {config.first_admin!r}, but the certificate in admin.secretName is that of {name!r}, "
            f"and no existing cluster accepts it: {error.message}"
        )
        hint = f"set admin.name={name}, or put the certificate of `corgi cluster tls client NAME` into that Secret"
        raise CorgiError("invalid-configuration", what, hint=hint) from None
