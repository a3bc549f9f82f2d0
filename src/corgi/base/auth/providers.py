"""Identity providers, and the names under which the directory knows their subjects and groups.

An outside identity has the rights of the directory's entries for its subject and for its groups. Such an entry is a
user that nobody can log in as.
"""

from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation, Rule

PREFIX = "oidc:"
NAME_PATTERN = r"^[a-z0-9-]{1,32}\Z"
PROVIDERS_MAX = 16
PROVIDER_TIMEOUT_S = 10.0  # the default for each request to a provider
PROVIDER_TIMEOUT_S_MAX = 120.0
NOT_BEFORE_LEEWAY_MS = 60_000  # for a provider whose clock is ahead

Algorithm = Literal["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512"]
_Text = Annotated[str, Meta(min_length=1, max_length=2048)]
_OptionalText = Annotated[str, Meta(max_length=4096)]


class Provider(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """One entry of ``identity_providers``.

    Attributes:
        name: A short name. Roles are granted to oidc:NAME:user:SUBJECT and oidc:NAME:group:GROUP.
        issuer: The exact value of the claim iss.
        audiences: A token must be addressed to one of these. Do not use the client ID of an application that people
            sign in to, because its ID tokens have that audience.
        audience_claim: The claim that holds the audience. Cognito needs client_id.
        subject_claim: The claim that identifies a person or service. It must be unique, and users must be unable to
            change it.
        groups_claim: The claim that lists the groups. A nested one is written with dots, as in realm_access.roles.
        name_claim: The claim with the person's name, for the audit log.
        algorithms: The accepted signature algorithms.
        keys_url: The URL of the provider's public keys. By default, it is read from the issuer's discovery document.
        keys_file: A file with the public keys as a JWK Set, in place of keys_url.
        ca_file: The PEM file with the CAs of the provider. By default, those of the operating system.
        bearer_file: A file with a token that is sent with requests for the keys, as the Kubernetes API server needs.
        timeout_s: How long each request for the discovery document or the keys may take.
        accept_id_tokens: Accept tokens with the claims nonce, at_hash or c_hash. The access tokens of Dex have them.
            The provider's ID tokens for these audiences then log in too.
    """

    name: Annotated[str, Meta(pattern=NAME_PATTERN)]
    issuer: _Text
    audiences: Annotated[tuple[_Text, ...], Meta(min_length=1, max_length=16)]
    audience_claim: _Text = "aud"
    subject_claim: _Text = "sub"
    groups_claim: _Text = "groups"
    name_claim: _Text = "preferred_username"
    algorithms: Annotated[tuple[Algorithm, ...], Meta(min_length=1, max_length=9)] = ("RS256", "ES256")
    keys_url: _OptionalText = ""
    keys_file: _OptionalText = ""
    ca_file: _OptionalText = ""
    bearer_file: _OptionalText = ""
    timeout_s: Annotated[float, Meta(gt=0, le=PROVIDER_TIMEOUT_S_MAX)] = PROVIDER_TIMEOUT_S
    accept_id_tokens: bool = False

    @property
    def prefix(self) -> str:
        """The start of the names of its subjects and groups."""
        return f"{PREFIX}{self.name}:"

    def user_name(self, subject: str) -> str:
        return f"{self.prefix}user:{subject}"

    def group_name(self, group: str) -> str:
        return f"{self.prefix}group:{group}"

    def claim_of(self, name: str) -> str:
        """Describe the claim that an entry of this provider stands for, such as ``groups = "ops"``."""
        kind, _, value = name.removeprefix(self.prefix).partition(":")
        claim = self.subject_claim if kind == "user" else self.groups_claim
        return f'{claim} = "{value}"'


class OutsideName(NamedTuple):
    """A name of the form oidc:PROVIDER:KIND:VALUE. Its provider may be unknown, and its kind misspelled."""

    provider: str
    kind: str
    value: str

    @classmethod
    def parse(cls, name: str) -> OutsideName | None:
        """Return the parts of a name, or None if it is a local one."""
        if not name.startswith(PREFIX):
            return None
        provider, _, rest = name.removeprefix(PREFIX).partition(":")
        kind, _, value = rest.partition(":")
        return cls(provider, kind, value)

    @property
    def is_well_formed(self) -> bool:
        return self.kind in ("user", "group") and bool(self.value)


class OutsideIdentity(NamedTuple):
    """What a provider has signed. Its dates have not been checked.

    Attributes:
        user: The subject's name in the directory.
        groups: The names of its groups in the directory.
        person: The name for the audit log, or an empty string.
        omits_groups: The token says that the provider has left its groups out, so ``groups`` is incomplete.
    """

    user: str
    groups: tuple[str, ...]
    person: str
    not_before_ms: int
    expires_ms: int
    omits_groups: bool = False

    def untimely(self, earliest_ms: float, latest_ms: float) -> str:
        """Return why the token is not valid at any date between these, or an empty string."""
        if self.expires_ms <= earliest_ms:
            return "the token has expired"
        if self.not_before_ms - NOT_BEFORE_LEEWAY_MS > latest_ms:
            return "the token is not valid yet"
        return ""


def is_subject(name: str) -> bool:
    """Return whether a name has the form of those that ``Provider.user_name`` returns."""
    outside = OutsideName.parse(name)
    return outside is not None and outside.kind == "user" and outside.is_well_formed


def lockout_of(name: str) -> Rule:
    """Return the rule that keeps a subject from logging in."""
    return Rule(name, False, Operation.ALL, Kind.CLUSTER, CLUSTER_NAME)
