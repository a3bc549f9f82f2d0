"""AlterUserScramCredentials (51), version 0 (KIP-554): sets and deletes credentials in the user directory.

Setting a credential creates its user, and deleting the last one removes it. The changes of one user are atomic.
"""

from functools import partial

from corgi.base.auth.credentials import HASHES, credential_from, parse_credential
from corgi.base.auth.directory import Edit
from corgi.base.errors import CorgiError
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.apis.create_acls import refusal_for_changes, submit
from corgi.broker.kafka.apis.describe_user_scram_credentials import MECHANISMS
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.results import results_of, too_many

IN_FILE = "the user is in the configuration file; to manage it at run time, first run: corgi user import"
_NAMES = {number: name for name, number in MECHANISMS.items() if name in HASHES}
_FLEXIBLE = 0


class Deletion(Body, frozen=True):
    name: str
    mechanism: Int8


class Upsertion(Body, frozen=True):
    name: str
    mechanism: Int8
    iterations: Int32
    salt: bytes
    salted_password: bytes


class Request(Body, frozen=True):
    deletions: tuple[Deletion, ...]
    upsertions: tuple[Upsertion, ...]


class Result(Body, frozen=True):
    user: str
    error: Int16
    message: str | None


class Response(Body, frozen=True):
    throttle_ms: Int32
    results: tuple[Result, ...]


async def handle(call: Call[Request]) -> Response:
    wanted: dict[str, list[Deletion | Upsertion]] = {}
    changes: tuple[Deletion | Upsertion, ...] = (*call.request.deletions, *call.request.upsertions)
    for change in changes:
        wanted.setdefault(change.name, []).append(change)
    refusal = refusal_for_changes(call)
    excess = too_many(len(changes))
    if refusal is None and excess is not None:
        refusal = Code.POLICY_VIOLATION, excess.message
    if refusal is not None:
        return Response(0, tuple([Result(name, *refusal) for name in wanted]))
    return Response(0, await results_of(call, wanted.items(), partial(_change, call)))


async def _change(call: Call[Request], user: tuple[str, list[Deletion | Upsertion]]) -> Result:
    name, changes = user
    edit = _edit(call, name, changes)
    if not isinstance(edit, Edit):
        return Result(name, *edit)
    return Result(name, *await submit(call, [edit]))


def _edit(call: Call[Request], name: str, changes: list[Deletion | Upsertion]) -> Edit | tuple[Code, str]:
    """Return the edit for one user, or why there is none."""
    numbers = [change.mechanism for change in changes]
    upsertions = [change for change in changes if isinstance(change, Upsertion)]
    if name in call.context.authority.policy.file_users:
        return Code.POLICY_VIOLATION, IN_FILE
    if not _NAMES.keys() >= set(numbers):
        return Code.UNSUPPORTED_SASL_MECHANISM, "the mechanisms are SCRAM-SHA-256 and SCRAM-SHA-512"
    if len(set(numbers)) < len(numbers) or 0 < len(upsertions) < len(changes):
        return Code.DUPLICATE_RESOURCE, "a request may either set or delete a user's credentials, each once"
    if not upsertions:
        return Edit("drop-credential", name, tuple([_NAMES[number] for number in numbers]))
    made = [
        credential_from(_NAMES[one.mechanism], bytes(one.salt), one.iterations, one.salted_password)
        for one in upsertions
    ]
    try:
        return Edit("put-credential", name, tuple([str(parse_credential(str(one))) for one in made]))
    except CorgiError as error:
        return Code.UNACCEPTABLE_CREDENTIAL, error.message


API = Api(51, "AlterUserScramCredentials", (0, 0), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
