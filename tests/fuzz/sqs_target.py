"""Fuzz targets for the SQS API: its two encodings, through to the validation of messages, and its signatures."""

from collections.abc import Callable
from typing import Any
from xml.etree import ElementTree

from corgi.base.errors import CorgiError
from corgi.gateway.sqs import endpoint, query, sending, shapes, signatures
from corgi.gateway.sqs.errors import SqsError
from corgi.gateway.sqs.queues import Queue

_ENTRY = b"&SendMessageBatchRequestEntry.1."
FORMS = [
    b"Action=CreateQueue&QueueName=a&Attribute.1.Name=DelaySeconds&Attribute.1.Value=1&Tag.Key=k&Tag.Value=%3C",
    _ENTRY.join([
        b"Action=SendMessageBatch", b"Id=a", b"MessageBody=%C3%A9", b"DelaySeconds=1", b"MessageAttribute.1.Name=n",
        b"MessageAttribute.1.Value.DataType=Binary", b"MessageAttribute.1.Value.BinaryValue=AP8%3D",
    ]),
]  # fmt: skip
DOCUMENTS = [
    (
        b'{"Entries":[{"Id":"a","MessageBody":"\\u00e9","MessageGroupId":"g","MessageAttributes":'
        b'{"n":{"DataType":"Number.x","StringValue":"1e3"},"b":{"DataType":"Binary","BinaryValue":"AP8="}}}]}'
    )
]
_SCOPE = b"KEY/20260131/us-east-1/sqs/aws4_request"
SIGNATURES = [  # the query string, the Authorization header and the date, each in a line
    b"a=%C3+b\nAWS4-HMAC-SHA256 Credential=" + _SCOPE + b", SignedHeaders=host, Signature=00\n20260131T235959Z",
    b"X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Date=20260131T235959Z&X-Amz-Expires=60&X-Amz-SignedHeaders=host"
    b"&X-Amz-Signature=00&X-Amz-Credential=" + _SCOPE,
]


def _check(decode: Callable[[], tuple[str, Any]]) -> None:
    try:
        request = decode()[1]
        for entry in request.entries if isinstance(request, shapes.Batch) else ():
            if isinstance(entry, shapes.Send):
                sending._checked(Queue("a", {}), entry, 1_024, 0)
    except SqsError as error:
        ElementTree.fromstring(query.error_xml(error, "id"))  # the message may quote the input
        raise CorgiError("invalid-argument", error.message) from None


def read_form(data: bytes) -> None:
    _check(lambda: endpoint.decode_query_request(data))


def read_signature(data: bytes) -> None:
    query_string, *lines = data.split(b"\n")
    values = ["localhost", *[line.decode("latin-1") for line in lines]]
    headers = dict(zip(("host", "authorization", "x-amz-date"), values, strict=False))

    def verify() -> tuple[str, Any]:
        parameters = query.parse_pairs(query_string, "latin-1")
        request = signatures.Request("GET", ["/"], parameters, headers, "")
        signatures.verify(request, signatures.signature_of(headers, parameters), "secret", 0)
        raise AssertionError("a made-up signature was accepted")

    try:
        _check(verify)
    except CorgiError as error:
        if not error.message.startswith("The signature does not match"):  # the seeds get this far
            raise


def read_document(data: bytes) -> None:
    _check(lambda: endpoint.decode_json_request("AmazonSQS.SendMessageBatch", data))
