"""Named profiles in the shared AWS files, which obstore does not read. Only profiles with access keys are supported."""

import configparser
import os
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from corgi.base.errors import CorgiError

REREAD_AFTER = timedelta(minutes=10)  # at the latest, so that a running node picks up rotated keys


def read_profile(name: str) -> dict[str, str]:
    """Return the settings of a profile. Raises CorgiError "invalid-argument" unless it has access keys."""
    config = os.environ.get("AWS_CONFIG_FILE") or "~/.aws/config"
    credentials = os.environ.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials"
    profile = _section(config, name if name == "default" else f"profile {name}") | _section(credentials, name)
    if not profile:
        what = f"the AWS profile {name!r} is in neither {credentials} nor {config}"
        raise CorgiError("invalid-argument", what, hint="check the location's profile parameter")
    if "role_arn" in profile or not profile.keys() >= {"aws_access_key_id", "aws_secret_access_key"}:
        what = f"the AWS profile {name!r} needs access keys; roles, SSO and credential_process are not supported"
        hint = "use no profile, and set the variables from: aws configure export-credentials --format env"
        raise CorgiError("invalid-argument", what, hint=hint)
    return profile


def read_credentials(name: str) -> dict[str, Any]:
    """Return the current keys of a profile, as obstore expects them from a credential provider."""
    profile = read_profile(name)
    return {
        "access_key_id": profile["aws_access_key_id"],
        "secret_access_key": profile["aws_secret_access_key"],
        "token": profile.get("aws_session_token"),
        "expires_at": datetime.now(UTC) + REREAD_AFTER,
    }


def _section(path: str, section: str) -> dict[str, str]:
    parser = configparser.RawConfigParser(strict=False)
    try:
        parser.read(Path(path).expanduser(), encoding="utf-8")
    except configparser.Error, UnicodeError, RuntimeError:  # the parser's message may quote a secret
        what = f"{path} cannot be read as an AWS configuration file"
        raise CorgiError("invalid-argument", what, hint="check it with: aws configure list") from None
    return dict(parser[section]) if parser.has_section(section) else {}
