"""Fuzz targets for the two encodings of the SQS API, through to the validation of messages."""

from collections.abc import Callable
from typing import Any
from xml.etree import ElementTree

from corgi.base.errors import CorgiError
from corgi.gateway.sqs import endpoint, query, sending, shapes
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


def read_document(data: bytes) -> None:
    _check(lambda: endpoint.decode_json_request("AmazonSQS.SendMessageBatch", data))
