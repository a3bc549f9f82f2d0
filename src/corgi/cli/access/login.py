"""``corgi login`` and ``corgi logout``: a person's login through an identity provider."""

import contextlib
from dataclasses import asdict, replace

from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, connected_to, run, settings_of
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, report_done
from corgi.cli.terminal import one_line, say
lazy from corgi.cli.access import device_flow
lazy from corgi.cli.access.device_flow import Provider
lazy from corgi.client.transport.endpoint import Endpoint, build_endpoint, has_credentials, login_files
lazy from corgi.client.transport.login_files import LoginFiles
lazy from corgi.client.transport.profiles import Settings
lazy from corgi.client.transport.saved_login import Session

DEFAULT_SCOPE = "openid profile"


def login(
    *,
    issuer: str | None = None,
    client_id: str | None = None,
    scope: str | None = None,
    audience: str | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> None:
    """Log in to a cluster through an identity provider, with a browser on any device.

    Later commands for this cluster use the login, unless they are given other credentials. Each option defaults to its
    key in the profile, and then to its value in the last login.

    Example: corgi login --issuer https://login.example.com/realms/corp --client-id corgi-cli

    JSON: {"cluster", "user", "person", "roles", "renewable"}

    Parameters
    ----------
    issuer
        The provider's issuer URL. In a profile: login_issuer.
    client_id
        The ID of a public client that may use the device authorization grant. In a profile: login_client_id.
    scope
        The scopes to request, separated by spaces. Default: "openid profile". In a profile: login_scope.
    audience
        The audience to request, which Auth0 needs. In a profile: login_audience.
    """
    settings = settings_of(cluster)
    endpoint = build_endpoint(settings)
    files = login_files(endpoint)
    files.create_folder()
    flags = {"issuer": issuer, "client_id": client_id, "scope": scope, "audience": audience}
    provider = _provider(flags, settings, files)
    session = device_flow.log_in(provider, _show_code)
    cluster_id, user, person, roles = run(_identify(endpoint, session.access_token))
    with files.locked():
        files.write(files.provider, asdict(provider))
        files.write(files.tokens, asdict(replace(session, cluster=cluster_id)))
    if output == "json":
        renewable = bool(session.refresh_token)
        print_json({"cluster": cluster_id, "user": user, "person": person, "roles": roles, "renewable": renewable})
    else:
        say(one_line(f"logged in to {endpoint.servers} as {person or user}"))
    if not roles:
        say(one_line(f"warning: {user} and its groups have no roles; see: corgi user whoami"))
    if not session.refresh_token:
        say("warning: the provider sent no refresh token, so this login is short; add offline_access to --scope")
    if has_credentials(endpoint):
        say("warning: the profile or the environment has other credentials, which commands use in place of this login")


def logout(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Delete the saved login for a cluster, and revoke it at the provider. The exit code is 1 if the revocation fails.

    Example: corgi logout --profile prod

    JSON: {"deleted", "revoked"}
    """
    endpoint = build_endpoint(settings_of(cluster))
    files = login_files(endpoint)
    was_saved = files.has_tokens()
    session = _take_session(files) if was_saved else None
    is_revoked = False
    code = Exit.OK
    if session is not None and session.access_token and session.revocation_url:
        try:
            device_flow.revoke(session)
            is_revoked = True
        except CorgiError as error:
            say(one_line(f"warning: the login is deleted here, but the provider has not revoked it: {error.message}"))
            code = Exit.FAILURE
    elif was_saved and (session is None or session.access_token):
        say("warning: this login cannot be revoked, so it stays valid at the provider until it expires")
    text = f"logged out of {endpoint.servers}" if was_saved else f"there is no saved login for {endpoint.servers}"
    report_done(output, {"deleted": was_saved, "revoked": is_revoked}, text)
    return code


def _provider(flags: dict[str, str | None], settings: Settings, files: LoginFiles) -> Provider:
    """Merge the flags, the profile and the last login. The settings of one issuer are never used for another."""
    remembered = {name: str(value) for name, value in (files.read(files.provider) or {}).items() if name in flags}
    in_profile = {name: settings[f"login_{name}"] for name in flags if f"login_{name}" in settings}
    given = {name: value for name, value in flags.items() if value is not None}
    merged: dict[str, str] = {}
    for layer in (remembered, in_profile, given):
        if "issuer" in layer and merged.get("issuer", layer["issuer"]) != layer["issuer"]:
            merged = {}
        merged |= layer
    if not merged.get("issuer") or not merged.get("client_id"):
        hint = "give --issuer and --client-id, or set login_issuer and login_client_id in the profile"
        raise CorgiError("invalid-argument", "the identity provider for this cluster is not known", hint=hint)
    scope = merged.get("scope", DEFAULT_SCOPE)
    return Provider(merged["issuer"], merged["client_id"], scope, merged.get("audience", ""))


def _show_code(page: str, code: str) -> None:
    say(f"Open this page in a browser: {one_line(page)}")
    say(f"Enter or confirm the code: {one_line(code)}")


async def _identify(endpoint: Endpoint, token: str) -> tuple[str, str, str, list[str]]:
    """Log in to the cluster. Return its id, and the token's user, person and roles."""
    try:
        async with connected_to(replace(endpoint, user="", password="", token=token, token_source=None)) as mq:
            me = await mq.whoami()
            return mq.cluster, me.user, me.person, list(me.roles)
    except CorgiError as error:
        if error.code != "authentication-failed":
            raise
        hint = "compare --issuer, --scope and --audience with identity_providers in the nodes' configuration"
        raise CorgiError(error.code, f"the cluster refused the provider's token: {error.message}", hint=hint) from None


def _take_session(files: LoginFiles) -> Session | None:
    """Delete the tokens, and return them if they can be read. Those that others could read need revoking most."""
    document = None
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(CorgiError):
            stack.enter_context(files.locked())
        with contextlib.suppress(CorgiError):
            document = files.read(files.tokens, must_be_private=False)
        files.delete_tokens()
    return Session.parse(document or {})
