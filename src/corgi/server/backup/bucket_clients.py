"""The URL of a bucket, and the obstore clients for it: their endpoint, credentials, proxy and certificates.

Invariant: a location holds no secret, so it may be logged and stored in the cluster.
"""

import logging
import os
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

from corgi.base.errors import CorgiError
from corgi.server.backup.aws_profiles import read_credentials, read_profile

PARAMETERS = {"s3": ("endpoint", "region", "profile"), "gs": ("endpoint",), "az": ("endpoint", "account")}
_VARIABLE_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
_ENDPOINT_VARIABLES = {  # the first that is set applies
    "s3": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
    "gs": ("GOOGLE_BASE_URL",),
    "az": ("AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
}
# obstore reads these from variables such as AWS_PROXY_URL, but discards them all when it is given any client option.
_INHERITED_OPTIONS = ("proxy_url", "proxy_ca_certificate", "proxy_excludes", "connect_timeout", "user_agent")
# obstore repeats a failed request at once, so that one error does not restart a listing of many pages.
_QUICK_RETRIES = {"max_retries": 2, "retry_timeout": timedelta(seconds=1)}


@dataclass(frozen=True, slots=True)
class Bucket:
    """A prefix in a bucket, and how to reach it. An empty field leaves the choice to obstore."""

    scheme: str
    name: str
    prefix: str
    endpoint: str = ""
    region: str = ""
    profile: str = ""
    account: str = ""
    ca_bundle: str = ""

    def connect(self, timeout_s: float, stall_s: float) -> Any:
        """Return a client whose requests end after ``timeout_s``, or after ``stall_s`` without a byte of the response.

        Raises CorgiError "invalid-argument", and the errors of obstore.
        """
        from obstore.store import AzureStore, GCSStore, S3Store

        options = self._client_options()
        options["timeout"] = timedelta(seconds=timeout_s)
        options["read_timeout"] = timedelta(seconds=stall_s)
        kinds: dict[str, Any] = {"s3": S3Store, "gs": GCSStore, "az": AzureStore}
        settings = {key: value for key, value in self._settings().items() if value}
        return kinds[self.scheme](
            self.name, prefix=self.prefix or None, client_options=options, retry_config=_QUICK_RETRIES, **settings
        )

    def _settings(self) -> dict[str, Any]:
        if self.scheme == "gs":
            return {"base_url": self.endpoint}
        if self.scheme == "az":
            return {"endpoint": self.endpoint, "account_name": self.account}
        return {
            "aws_endpoint_url_s3": self.endpoint,  # only this setting overrides all the variables
            "region": self.region,
            "credential_provider": self.profile and partial(read_credentials, self.profile),
            "checksum_algorithm": _checksum_algorithm(),
            "disable_bulk_delete": True,  # some servers lack DeleteObjects
        }

    def _client_options(self) -> dict[str, Any]:
        prefix = _VARIABLE_PREFIXES[self.scheme]
        options: dict[str, Any] = {"allow_http": self.endpoint.startswith("http://")}
        for option in _INHERITED_OPTIONS:
            if value := os.environ.get(prefix + option.upper()):
                options[option] = value
        if self.ca_bundle:
            try:
                options["root_certificate"] = Path(self.ca_bundle).expanduser().read_bytes()
            except OSError as error:
                what = f"the CA bundle {self.ca_bundle} cannot be read: {error.strerror}"
                raise CorgiError("invalid-argument", what, hint="check AWS_CA_BUNDLE, or the AWS profile") from None
        return options


def resolve_bucket(location: str, endpoint: str = "") -> Bucket:
    """Parse a URL, and complete it from ``endpoint``, the variables and the profile. Raises "invalid-argument"."""
    bucket = _parse(location)
    bucket = replace(bucket, endpoint=bucket.endpoint or endpoint)
    if bucket.profile:
        bucket = _with_profile(bucket, bucket.profile)
    bucket = replace(bucket, endpoint=bucket.endpoint or _variable(*_ENDPOINT_VARIABLES[bucket.scheme]))
    if bucket.scheme == "s3":
        bucket = _with_aws_variables(bucket)
    if bucket.endpoint and not bucket.endpoint.startswith(("http://", "https://")):
        raise CorgiError("invalid-argument", f"the endpoint {bucket.endpoint!r} must start with http:// or https://")
    return bucket


def _parse(location: str) -> Bucket:
    address, _, query = location.partition("?")
    scheme, _, path = address.partition("://")
    name, _, prefix = path.partition("/")
    parameters = dict(parse_qsl(query, keep_blank_values=True))
    if not {"@", ":"}.isdisjoint(name) or not {"@", "?"}.isdisjoint(parameters.get("endpoint", "")):
        hint = "put them in environment variables or an AWS profile"
        raise CorgiError("invalid-argument", "a location must not contain credentials", hint=hint)
    if not name:
        raise CorgiError("invalid-argument", f"{address!r} names no bucket", hint=f"use {scheme}://BUCKET/PREFIX")
    for key in parameters:
        if key not in PARAMETERS[scheme]:
            hint = f"the parameters are: {', '.join(PARAMETERS[scheme])}"
            raise CorgiError("invalid-argument", f"{address} has no parameter {key!r}", hint=hint)
    return Bucket(scheme, name, prefix.strip("/"), **parameters)


def _with_aws_variables(bucket: Bucket) -> Bucket:
    bucket = replace(
        bucket,
        region=bucket.region or _variable("AWS_REGION", "AWS_DEFAULT_REGION"),
        ca_bundle=bucket.ca_bundle or _variable("AWS_CA_BUNDLE"),
    )
    if bucket.profile or _variable("AWS_ACCESS_KEY_ID") or not _variable("AWS_PROFILE"):
        return bucket
    try:
        return _with_profile(bucket, _variable("AWS_PROFILE"))
    except CorgiError as error:  # it may be meant for other programs, and releases up to 0.5.0 used the role
        logging.getLogger("corgi.backup").warning("AWS_PROFILE is ignored: %s", error.message)
        return bucket


def _with_profile(bucket: Bucket, name: str) -> Bucket:
    """Fill the empty fields from a profile."""
    profile = read_profile(name)
    return replace(
        bucket,
        profile=name,
        endpoint=bucket.endpoint or profile.get("endpoint_url", ""),
        region=bucket.region or profile.get("region", ""),
        ca_bundle=bucket.ca_bundle or profile.get("ca_bundle", ""),
    )


def _checksum_algorithm() -> str:
    """Return the checksum of uploads, which a bucket with Object Lock requires. The variable is that of AWS's SDKs."""
    return "" if _variable("AWS_REQUEST_CHECKSUM_CALCULATION").lower() == "when_required" else "SHA256"


def _variable(*names: str) -> str:
    """Return the value of the first variable that is set, or ""."""
    return next(filter(None, map(os.environ.get, names)), "")
