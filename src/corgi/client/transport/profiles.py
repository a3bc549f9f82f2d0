"""Connection profiles: named sets of addresses, TLS files and credentials.

A profile is a table in clusters.toml, or a TOML file of its own. A string in clusters.toml is a profile that has only
addresses. Relative paths start at the folder of the file.
"""

import os
import tomllib
from pathlib import Path
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.support.text import text_of

Settings = dict[str, str]  # by the keys of a profile; "tls" is "true" or "false"

CLUSTERS_VARIABLE = "CORGI_CLUSTERS"
PROFILE_FILE = "profile.toml"  # the file that is read if a profile is given as a folder
TLS_KEYS = ("ca", "cert", "key", "server_name")
TOKEN_KEYS = ("token", "token_file")
OAUTH_KEYS = ("token_url", "scope", "audience")  # the user and password are then a client's ID and secret
LOGIN_KEYS = ("login_issuer", "login_client_id", "login_scope", "login_audience")  # for `corgi login`
_PATH_KEYS = ("ca", "cert", "key", "password_file", "token_file")
_KEYS = ("servers", "tls", *TLS_KEYS, "user", "password", "password_file", *TOKEN_KEYS, *OAUTH_KEYS, *LOGIN_KEYS)


def clusters_file() -> Path:
    """Return the file that holds the named profiles."""
    if given := os.environ.get(CLUSTERS_VARIABLE):
        return Path(given)
    return Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config").expanduser() / "corgi" / "clusters.toml"


def load_profile(profile: object) -> Settings:
    """Load a profile by name, or by path if it contains a slash or ends with ".toml".

    Raises CorgiError "invalid-argument" for an unknown name, or "invalid-configuration".
    """
    if not isinstance(profile, str | os.PathLike) or not profile:
        raise CorgiError("invalid-argument", f"a profile must be a name or a path, not {profile!r}")
    if isinstance(profile, os.PathLike) or "/" in profile or profile.endswith(".toml"):
        path = Path(profile).expanduser()
        path = path / PROFILE_FILE if path.is_dir() else path
        return _settings(_read(path), path, str(path))
    found = find_cluster(profile)
    if found is None:
        raise CorgiError("invalid-argument", f"there is no profile named {profile!r}", hint=known_names_hint())
    return found


def find_cluster(name: str) -> Settings | None:
    """Return the profile that clusters.toml lists under this name, if it does."""
    if ":" in name or "," in name or not (path := clusters_file()).exists():
        return None
    entry = _read(path).get(name)
    if entry is None:
        return None
    if isinstance(entry, str) and entry.strip(", "):
        return {"servers": entry}
    if not isinstance(entry, dict):
        raise _invalid(f'{name} in {path} must be a string such as "10.0.0.1:7450,10.0.0.2:7450", or a table')
    return _settings(entry, path, f"{name} in {path}")


def known_names_hint() -> str:
    """Return a hint that lists the names in clusters.toml."""
    path = clusters_file()
    names = sorted(_read(path)) if path.exists() else []
    return f"known names are {', '.join(names)}" if names else f"define the name in {path}"


def read_secret(path: Path) -> str:
    """Return the password or token in a file. Raises CorgiError "invalid-configuration"."""
    secret = _text(path).rstrip("\r\n")
    if not secret:
        raise _invalid(f"{path} is empty")
    return secret


def _settings(table: dict[str, Any], path: Path, where: str) -> Settings:
    settings: Settings = {}
    for key, value in table.items():
        if key not in _KEYS:
            raise _invalid(f"{where}: unknown key {key!r}; the keys are {', '.join(_KEYS)}")
        if key == "tls":
            if not isinstance(value, bool):
                raise _invalid(f"{where}: tls must be true or false")
            settings[key] = str(value).lower()
        elif not isinstance(value, str) or not value:
            raise _invalid(f"{where}: {key} must be a non-empty string")
        else:
            settings[key] = str(path.absolute().parent / Path(value).expanduser()) if key in _PATH_KEYS else value
    if "servers" not in settings:
        raise _invalid(f"{where}: the key 'servers' is missing")
    for key in ("password", "token"):
        if secret_file := settings.get(f"{key}_file"):
            settings[key] = read_secret(Path(secret_file))
    return settings


def _read(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(_text(path))
    except (ValueError, RecursionError) as error:
        raise _invalid(f"{path} cannot be read: {error}") from None


def _text(path: Path) -> str:
    try:
        return text_of(path.read_bytes())
    except (OSError, ValueError) as error:
        raise _invalid(f"{path} cannot be read: {getattr(error, 'strerror', None) or 'it is not text'}") from None


def _invalid(message: str) -> CorgiError:
    return CorgiError("invalid-configuration", message, hint="see docs/guides/connecting.md for the profile format")
