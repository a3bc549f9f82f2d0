"""The requests of the SQS API, with the members of AWS's service model. Unknown members are ignored, as AWS does."""

from typing import Any

import msgspec

Result = dict[str, Any] | None  # the members of a response, or None if the action has no output


class Shape(msgspec.Struct, rename="pascal", kw_only=True):
    pass


class OfQueue(Shape):
    queue_url: str = ""  # in the query protocol, it may be the request's own URL


class CreateQueue(Shape):
    queue_name: str
    attributes: dict[str, str] = {}
    tags: dict[str, str] = msgspec.field(default_factory=dict, name="tags")


class GetQueueUrl(Shape):
    queue_name: str


class Listing(OfQueue):
    queue_name_prefix: str = ""
    next_token: str = ""
    max_results: int | None = None


class GetQueueAttributes(OfQueue):
    attribute_names: list[str] = []


class SetQueueAttributes(OfQueue, kw_only=True):
    attributes: dict[str, str]


class TagQueue(OfQueue, kw_only=True):
    tags: dict[str, str]


class UntagQueue(OfQueue, kw_only=True):
    tag_keys: list[str]


class AttributeValue(Shape):
    data_type: str = ""
    string_value: str | None = None
    binary_value: bytes | None = None
    string_list_values: list[str] = []
    binary_list_values: list[bytes] = []


class Send(OfQueue):
    """A SendMessage request, or an entry of a batch."""

    id: str | None = None
    message_body: str = ""
    delay_seconds: int | None = None
    message_attributes: dict[str, AttributeValue] | None = None
    message_system_attributes: dict[str, AttributeValue] | None = None
    message_deduplication_id: str | None = None
    message_group_id: str | None = None


class Settle(OfQueue, kw_only=True):
    """A DeleteMessage or ChangeMessageVisibility request, or an entry of a batch."""

    id: str | None = None
    receipt_handle: str | None = None
    visibility_timeout: int | None = None


class Batch[E](OfQueue):
    entries: list[E] = []


class ReceiveMessage(OfQueue):
    attribute_names: list[str] = []
    message_system_attribute_names: list[str] = []
    message_attribute_names: list[str] = []
    max_number_of_messages: int = 1
    visibility_timeout: int | None = None
    wait_time_seconds: int | None = None
    receive_request_attempt_id: str | None = None


class StartMove(Shape):
    source_arn: str
    destination_arn: str | None = None
    max_number_of_messages_per_second: int | None = None


class ListMoves(Shape):
    source_arn: str
    max_results: int = 1


class CancelMove(Shape):
    task_handle: str
