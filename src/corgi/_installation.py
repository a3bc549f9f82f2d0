"""Clear errors for an incomplete or mixed installation (docs/adr/0036-client-distribution.md).

`corgi-mq` contains all of this package, and `corgi-client` a part of it. ``import corgi`` runs this module, so it
imports nothing that the interpreter has not loaded already.
"""

import os
import sys

SERVER_PACKAGES = ("broker", "cli", "core", "gateway", "lab", "mirror", "server", "testing")
_UNINSTALL = "pip uninstall corgi-client corgi-mq"


class MissingServer:
    """The last import hook of a client-only installation. It explains why a server package was not found."""

    @staticmethod
    def find_spec(name: str, _path: object = None, _target: object = None, /) -> None:
        if name.startswith("corgi.") and name.removeprefix("corgi.") in SERVER_PACKAGES:
            raise needs_server(name)


def check_installation(site: str) -> bool:
    """Return whether the folder ``site`` holds only `corgi-client`.

    Raises:
        ImportError: Both distributions are installed in different versions, so their files are mixed.
    """
    try:
        names = [name.removesuffix(".dist-info") for name in os.listdir(site) if name.endswith(".dist-info")]
    except OSError:  # a zip file or a frozen application
        return False
    versions = {name: version for name, _, version in (name.partition("-") for name in names)}
    client, full = versions.get("corgi_client"), versions.get("corgi_mq")
    if client and full and client != full:
        raise ImportError(
            f"corgi-client {client} and corgi-mq {full} have overwritten each other's files in {site}. "
            f"Run '{_UNINSTALL}', then 'pip install .' in a checkout of Corgi: corgi-mq contains the client."
        )
    if client and not full:
        sys.meta_path.append(MissingServer)
    return bool(client and not full)


def needs_server(name: str) -> ModuleNotFoundError:
    """Return the error for using ``name`` without the server."""
    return ModuleNotFoundError(
        f"{name} needs the Corgi server, and only corgi-client is installed. "
        "Run 'pip uninstall corgi-client', then 'pip install .' in a checkout of Corgi: corgi-mq contains the client.",
        name=name,
    )


def embedded(*_arguments: object, **_options: object) -> None:
    """Stand in for ``corgi.embedded`` without the server. It fails when called, so ``from corgi import *`` works."""
    raise needs_server("corgi.embedded")
