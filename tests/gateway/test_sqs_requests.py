"""The query protocol of the SQS API, and malformed or unauthorized requests."""

import base64
import socket
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import httpx
import pytest
from sqs_api_support import (
    MARKUP,
    TRACE,
    http_fixture,  # noqa: F401 - a fixture
    site_fixture,  # noqa: F401 - a fixture
)
from sqs_support import Site, bodies, code_of

from corgi.base.auth.tokens import token_text
from corgi.gateway.limits import BODY_BYTES_MAX
from corgi.gateway.sqs.keys import GatewayKey, add_key

pytestmark = pytest.mark.long


def query(http: httpx.Client, path: str, action: str, form: dict[str, Any]) -> ElementTree.Element:
    """Return the response's root element, without namespaces."""
    response = http.post(path, data={"Action": action, "Version": "2012-11-05", **form})
    assert response.headers["content-type"] == "text/xml"
    root = ElementTree.fromstring(response.content)
    for element in root.iter():
        element.tag = element.tag.removeprefix("{http://queue.amazonaws.com/doc/2012-11-05/}")
    assert root.tag == (f"{action}Response" if response.status_code == 200 else "ErrorResponse")
    return root


def test_the_query_protocol(http: httpx.Client) -> None:
    form = {"Attribute.1.Name": "VisibilityTimeout", "Attribute.1.Value": "600", "Tag.Key": "k", "Tag.Value": "<v>"}
    url = query(http, "/", "CreateQueue", {"QueueName": "by-query", **form}).findtext("CreateQueueResult/QueueUrl")
    assert query(http, url, "ListQueueTags", {}).findtext("*/Tag/Value") == "<v>"
    found = query(http, url, "GetQueueAttributes", {"AttributeName.1": "VisibilityTimeout"})
    assert [one.text for one in found.find("*/Attribute")] == ["VisibilityTimeout", "600"]
    assert query(http, "/", "ListQueues", {"QueueNamePrefix": "by-q"}).findtext("ListQueuesResult/QueueUrl") == url
    members = {
        "2.Id": "bad", "2.MessageBody": "\x00", "1.Id": "good", "1.MessageBody": MARKUP,
        "1.MessageAttribute.1.Name": "a.b", "1.MessageAttribute.1.Value.DataType": "Binary",
        "1.MessageAttribute.1.Value.BinaryValue": "AP8=", "1.MessageAttribute.2.Name": "c",
        "1.MessageAttribute.2.Value.DataType": "String", "1.MessageAttribute.2.Value.StringValue": MARKUP,
    }  # fmt: skip
    form = {f"SendMessageBatchRequestEntry.{name}": value for name, value in members.items()}
    sent = query(http, "/", "SendMessageBatch", {"QueueUrl": url, **form})
    assert sent.findtext("*/SendMessageBatchResultEntry/Id") == "good"
    assert [one.text for one in sent.find("*/BatchResultErrorEntry")][:3] == ["bad", "true", "InvalidMessageContents"]
    form = {"MessageAttributeName.1": "All", "AttributeName.1": "All", "WaitTimeSeconds": 20}
    got = query(http, url, "ReceiveMessage", form).find("ReceiveMessageResult/Message")
    assert got.findtext("Body") == got.findtext("MessageAttribute/Value/StringValue") == MARKUP
    assert base64.b64decode(got.findtext("MessageAttribute/Value/BinaryValue")) == b"\x00\xff"
    assert "SentTimestamp" in [name.text for name in got.findall("Attribute/Name")]
    deleted = query(http, url, "DeleteMessage", {"ReceiptHandle": got.findtext("ReceiptHandle")})
    assert [one.tag for one in deleted] == ["ResponseMetadata"]


@pytest.mark.parametrize(
    ("form", "code"),
    [
        ("", "MissingAction"),
        ("Action=%3Cb%3E%00", "InvalidAction"),
        ("Action=CreateQueue", "MissingParameter"),
        ("Action=PurgeQueue", "MissingParameter"),
        ("Action=ListQueues&MaxResults=many", "InvalidParameterValue"),
        ("Action=ListQueues&QueueNamePrefix" + ".a" * 100_000 + "=1", "InvalidParameterValue"),
        ("Action=ListQueues&a=1&a.b=2", "MalformedQueryString"),
        ("Action=ListQueues&a=%ff", "MalformedQueryString"),
        ("Action=TagQueue&Tag.1.Value=x", "MalformedQueryString"),
        ("a=1&" * 100_000, "MalformedQueryString"),
        ("Action=DeleteQueue&QueueUrl=__meta", "AWS.SimpleQueueService.NonExistentQueue"),
        ("a" * (BODY_BYTES_MAX + 1), "InvalidParameterValue"),
    ],
    ids=lambda value: value[:40],
)
def test_malformed_forms(http: httpx.Client, form: str, code: str) -> None:
    response = http.post("/", content=form)
    assert 400 <= response.status_code < 500
    assert ElementTree.fromstring(response.content).findtext("{*}Error/{*}Code") == code


@pytest.mark.parametrize(
    ("action", "body", "code"),
    [
        ("Nothing", "{}", "InvalidAction"),
        ("CreateQueue", "{}", "MissingParameter"),
        ("CreateQueue", '{"QueueName": 1}', "SerializationException"),
        ("ListQueues", "{", "SerializationException"),
        ("ListQueues", '{"a":' + "[" * 500_000, "SerializationException"),
        ("ListQueues", '{"MaxResults": 1' + "0" * 30 + "}", "InvalidParameterValue"),
        ("ListQueues", '{"NextToken": "x"}', "InvalidParameterValue"),
        ("SendMessage", " " * (BODY_BYTES_MAX + 1), "InvalidParameterValue"),
    ],
    ids=lambda value: value[:30],
)
def test_malformed_json(http: httpx.Client, action: str, body: str, code: str) -> None:
    response = http.post("/", content=body, headers={"x-amz-target": f"AmazonSQS.{action}"})
    assert (response.status_code, response.headers["x-amzn-query-error"]) == (400, f"{code};Sender")
    assert response.json()["__type"].startswith("com.amazonaws.sqs#")


def test_other_sites_and_links_change_nothing(site: Site, http: httpx.Client) -> None:
    queue, signed = site.queue(), {"authorization": "AWS4-HMAC-SHA256 Credential=corgi"}
    form = {"Action": "DeleteQueue", "QueueUrl": queue.url}
    assert http.post("/", data=form, headers={"origin": "https://other.example"}).status_code == 403
    assert http.post("/", data=form, headers={"host": "other.example"}).status_code == 403
    assert http.get("/", params=form, headers={"sec-fetch-site": "cross-site", **signed}).status_code == 403
    link = form | {"X-Amz-Credential": "corgi", "X-Amz-Signature": "00"}
    for parameters, headers in [
        (form, {}),
        (form, {"authorization": "Basic cHJveHk6cHJveHk="}),
        (link, {"sec-fetch-site": "none"}),
        (link, {"user-agent": "Mozilla/5.0"}),
        (link | {"X-Amz-Security-Token": "made-up"}, {"user-agent": "Mozilla/5.0"}),
    ]:
        refused = http.get("/", params=parameters, headers=headers)
        assert (refused.status_code, "<Code>MissingAuthenticationToken<" in refused.text) == (403, True)
    assert queue.counts() == (0, 0, 0)
    assert http.get("/", params=form, headers=signed).status_code == 200
    assert code_of(queue.purge_queue) == "NonExistentQueue"


def test_a_program_sends_by_get(site: Site, http: httpx.Client) -> None:
    queue, signature = site.queue(), {"X-Amz-Credential": "a/20260101/r/sqs/aws4_request", "X-Amz-Signature": "00"}
    form = {"Action": "SendMessage", "QueueUrl": queue.url, "MessageBody": MARKUP}
    assert http.get("/", params=form | signature).status_code == 200
    assert bodies(queue.expect(1)) == [MARKUP]


@pytest.mark.parametrize("path", ["/", "/topics", "/queue", "/queue/jobs", "/livez", "/static/console.css", "/0/jobs"])
@pytest.mark.parametrize("method", ["GET", "HEAD", "POST", "PUT", "OPTIONS"])
def test_no_other_route_answers_an_sqs_request(http: httpx.Client, method: str, path: str) -> None:
    for marks in [
        {"params": {"Version": "2012-11-05", "Action": "SendMessage"}},
        {"params": {"X-Amz-Credential": "a"}},
        {"params": {"AWSAccessKeyId": "a"}},
        {"headers": {"authorization": "AWS4-HMAC-SHA256 Credential=a"}},
        {"headers": {"x-amz-target": "AmazonSQS.SendMessage"}},
    ]:
        response = http.request(method, path, **marks)
        assert (response.status_code in (400, 403), "x-amzn-requestid" in response.headers) == (True, True), marks


def test_other_requests_keep_their_routes(http: httpx.Client) -> None:
    for path in ("/", "/topics?name=Action=a", "/?lastAction=a", "/v1/topics?Action=a"):
        response = http.get(path, headers={"x-amzn-trace-id": TRACE})
        assert (response.status_code, "x-amzn-requestid" in response.headers) == (200, False), path


def test_a_cluster_without_users_accepts_any_credentials(site: Site, tmp_path: Path) -> None:
    add_key(tmp_path / "gateway.keys")
    foreign = GatewayKey(bytes(32)).issue(token_text(bytes(32)))
    for url in (site.url, site.gateway(key_file=tmp_path / "gateway.keys").url):
        for login in ({}, {"key": foreign}, {"token": "FwoGZXIvYXdz" * 200}):
            assert code_of(site.client(url, **login).list_queues) == ""


def test_an_invalid_token_or_a_gateway_can_refuse_a_login(site: Site) -> None:
    for running, token in [(site.running, "corgi_unknown"), (site.gateway(behind_proxy=True), None)]:
        assert code_of(site.client(running.url, token=token).list_queues) == "InvalidClientTokenId"


def test_an_unreachable_cluster_is_a_retryable_error(site: Site) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        running = site.gateway(servers=f"127.0.0.1:{unused.getsockname()[1]}", timeout_s=0.1)
        assert code_of(site.client(running.url).list_queues) == "ServiceUnavailable"
