"""ApiVersions (18), versions 0 to 4: lists the supported APIs and their versions (KIP-35, KIP-511).

Unlike with other APIs, an unknown version does not close the connection. It is answered in version 0 with
UNSUPPORTED_VERSION and the full list, so that the client can retry. A node without capacity for another client also
reports that here. The only feature flag is ``transaction.version``, which tells clients to use KIP-890.
"""

import re
from typing import Annotated

from corgi.base import levels
from corgi.broker.kafka.api import Api, Call, Renewal, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, Since, Tag
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.login import API_VERSIONS
from corgi.broker.kafka.transactional import renewal_of

_SOFTWARE = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9\-.]*[a-zA-Z0-9])?")
_FLEXIBLE = 3
_TRANSACTION_VERSION = "transaction.version"


class Request(Body, frozen=True):
    software_name: Annotated[str, Since(3)] = ""
    software_version: Annotated[str, Since(3)] = ""


class Versions(Body, frozen=True):
    key: Int16
    lowest: Int16
    highest: Int16


class SupportedFeature(Body, frozen=True):
    name: str
    lowest: Int16
    highest: Int16


class FinalizedFeature(Body, frozen=True):
    name: str
    highest: Int16
    lowest: Int16


class Response(Body, frozen=True):
    error: Int16
    apis: tuple[Versions, ...]
    throttle_ms: Annotated[Int32, Since(1)] = 0
    supported: Annotated[tuple[SupportedFeature, ...], Since(3), Tag(0)] = ()
    features_epoch: Annotated[Int64, Since(3), Tag(1)] = -1
    finalized: Annotated[tuple[FinalizedFeature, ...], Since(3), Tag(2)] = ()


def handle(call: Call[Request]) -> None:
    """Respond at once. The request is None if its version is unknown."""
    error = Code.NONE
    request: Request | None = call.request
    if request is not None and call.session.renewal in (None, Renewal.UNKNOWN):
        call.session.renewal = renewal_of(request.software_name, request.software_version)
    if call.session.refusal is not None:
        error = Code.THROTTLING_QUOTA_EXCEEDED
    elif request is None:
        error = Code.UNSUPPORTED_VERSION
    elif call.version >= _FLEXIBLE and not _sound(request):
        error = Code.INVALID_REQUEST
    apis = sorted(call.context.apis.items())
    versions = tuple([Versions(key, *api.advertised) for key, api in apis])
    level = max(call.context.level, levels.SERVED)
    supported = SupportedFeature(_TRANSACTION_VERSION, 1, 2)
    finalized = FinalizedFeature(_TRANSACTION_VERSION, 2, 2)
    call.answer(Response(error, versions, 0, (supported,), level, (finalized,)))


def _sound(request: Request) -> bool:
    return all(_SOFTWARE.fullmatch(text) for text in (request.software_name, request.software_version))


API = Api(
    API_VERSIONS, "ApiVersions", (0, 4), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle,
    plain_header=True,
)  # fmt: skip
