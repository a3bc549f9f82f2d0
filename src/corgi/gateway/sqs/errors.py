"""SQS errors. SDKs select their exception by the code, so the names, codes and statuses are those of AWS's model."""

from typing import Literal

from corgi.base.errors import CorgiError
from corgi.base.support.quoting import shorten_arguments
from corgi.gateway.problems import DETAIL_CHARS_MAX, status_of

Name = Literal[
    "AccessDeniedException", "BatchEntryIdsNotDistinct", "BatchRequestTooLong", "EmptyBatchRequest",
    "IncompleteSignature", "InternalFailure", "InvalidAction", "InvalidAttributeName", "InvalidAttributeValue",
    "InvalidBatchEntryId", "InvalidClientTokenId", "InvalidMessageContents", "InvalidParameterValueException",
    "MalformedQueryString", "MessageNotInflight", "MissingAction", "MissingAuthenticationToken",
    "MissingRequiredParameterException", "QueueDoesNotExist", "QueueNameExists", "ReceiptHandleIsInvalid",
    "RequestExpired", "RequestThrottled", "RequestTimeTooSkewed", "ResourceNotFoundException", "SerializationException",
    "ServiceUnavailable", "SignatureDoesNotMatch", "TooManyEntriesInBatchRequest", "UnsupportedOperation",
]  # fmt: skip

LOGIN_HINT = "create an access key with: corgi token create --sqs"

_PREFIXED: tuple[Name, ...] = (
    "BatchEntryIdsNotDistinct", "BatchRequestTooLong", "EmptyBatchRequest", "InvalidBatchEntryId", "MessageNotInflight",
    "TooManyEntriesInBatchRequest", "UnsupportedOperation",
)  # fmt: skip
_CODES: dict[Name, str] = {
    **{name: f"AWS.SimpleQueueService.{name}" for name in _PREFIXED},
    "AccessDeniedException": "AccessDenied",
    "InvalidParameterValueException": "InvalidParameterValue",
    "MissingRequiredParameterException": "MissingParameter",
    "QueueDoesNotExist": "AWS.SimpleQueueService.NonExistentQueue",
    "QueueNameExists": "QueueAlreadyExists",
}
_STATUSES: dict[Name, int] = {
    "AccessDeniedException": 403,
    "InvalidClientTokenId": 403,
    "MissingAuthenticationToken": 403,
    "RequestThrottled": 403,
    "RequestTimeTooSkewed": 403,
    "SignatureDoesNotMatch": 403,
    "MalformedQueryString": 404,
    "ReceiptHandleIsInvalid": 404,
    "ResourceNotFoundException": 404,
    "InternalFailure": 500,
    "ServiceUnavailable": 503,
}
_BY_CORGI_CODE: dict[str, Name] = {
    "authentication-failed": "InvalidClientTokenId",
    "origin-refused": "AccessDeniedException",
    "permission-denied": "AccessDeniedException",
    "quota-exceeded": "RequestThrottled",
    "unknown-topic": "QueueDoesNotExist",
    "unsupported-version": "UnsupportedOperation",
}


class SqsError(Exception):
    """An error response. ``name`` is its type in the JSON protocol, and ``code`` that in the query protocol."""

    def __init__(self, name: Name, message: str, *, in_doubt: bool = False) -> None:
        super().__init__(message)
        self.in_doubt = in_doubt
        self.name = name
        self.code = _CODES.get(name, name)
        self.status = _STATUSES.get(name, 400)
        self.message = shorten_arguments(message)[:DETAIL_CHARS_MAX].encode(errors="replace").decode()

    @property
    def by_sender(self) -> bool:
        return self.status < 500


def invalid(message: str) -> SqsError:
    return SqsError("InvalidParameterValueException", message)


def missing(parameter: str) -> SqsError:
    return SqsError("MissingRequiredParameterException", f"The request must contain the parameter {parameter}.")


def within(name: str, value: int, low: int, high: int) -> int:
    """Return a parameter, or raise SqsError if it is out of range."""
    if not low <= value <= high:
        raise invalid(f"{name} must be from {low} to {high}, not {value}.")
    return value


def sqs_error(error: SqsError | CorgiError) -> SqsError:
    """Translate an error of the cluster. Its message keeps Corgi's code and hint. SDKs retry a status of 500 or 503."""
    if isinstance(error, SqsError):
        return error
    if error.in_doubt and status_of(error) != 500:  # an SQS client takes any status below 500 for a refusal
        return SqsError("ServiceUnavailable", f"{error.message} [{error.code}]; {error.hint}", in_doubt=True)
    name = _BY_CORGI_CODE.get(error.code)
    if name is None:
        status = status_of(error)
        name = "InvalidParameterValueException" if status < 500 else "ServiceUnavailable"
        name = "InternalFailure" if status == 500 else name
    hint = LOGIN_HINT if name == "InvalidClientTokenId" else error.hint
    return SqsError(name, f"{error.message} [{error.code}]; {hint}", in_doubt=error.in_doubt)
