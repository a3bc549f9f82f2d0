"""SQS access keys against a cluster that requires a login. All signatures are made by botocore."""

import datetime
import gzip
import json
import logging
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.parse import parse_qsl, urlencode, urlsplit

import httpx
import pytest
from botocore.auth import SigV4Auth, SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError
from sqs_support import ADMIN, Queue, Site, bodies, code_of, redrive_to, threaded_site

from corgi import CorgiError
from corgi.base.auth.access import Kind, Operation, Rule
from corgi.base.auth.directory import Edit
from corgi.base.auth.policy import record_of
from corgi.cli.main import main
from corgi.client.admin.users import _change
from corgi.gateway.sqs import keys
from corgi.gateway.sqs.keys import AccessKey
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

AWKWARD = "a b+c&d=e/%2F~*é\U0001f415\n"
BROWSER = {"user-agent": "Mozilla/5.0", "sec-fetch-site": "none"}


@pytest.fixture(scope="module")
def key_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys") / "gateway.keys"


@pytest.fixture(scope="module")
def site(key_file: Path) -> Iterator[Site]:
    with threaded_site(key_file=key_file) as running:
        yield running


@pytest.fixture(scope="module")
def http() -> Iterator[httpx.Client]:
    with httpx.Client(timeout=PATIENCE_S, trust_env=False, verify=False) as client:
        yield client


@pytest.fixture(scope="module")
def untouched(site: Site) -> Queue:
    """A queue for requests that must store nothing."""
    return site.queue()


def signed(
    key: AccessKey, url: str, form: dict[str, str], *, way: str = "header", age_s: float = 0, **options: Any
) -> AWSRequest:
    """Return a request in the query protocol: a POST that is signed in a header, or a GET that is signed either way."""
    credentials = Credentials(key.id, key.secret, options.pop("token", None))
    service, headers = options.pop("service", "sqs"), options.pop("headers", None)
    if way == "header":
        request = AWSRequest("POST", url, headers, data=options.pop("body", urlencode(form).encode()))
    else:
        request = AWSRequest("GET", url, headers, params=form)
    signer = (SigV4QueryAuth if way == "query" else SigV4Auth)(credentials, service, "eu-west-1", **options)
    signed_at = datetime.datetime.now(datetime.UTC) - datetime.timedelta(seconds=age_s)
    with mock.patch("botocore.auth.get_current_datetime", return_value=signed_at):
        signer.add_auth(request)
    return request


def sending(site: Site, queue: Queue, **options: Any) -> AWSRequest:
    return signed(site.access_key, queue.url, {"Action": "SendMessage", "MessageBody": AWKWARD}, **options)


def answer(http: httpx.Client, request: AWSRequest) -> tuple[int, str]:
    """Send a request, and return the status and the error code, if any."""
    ready = request.prepare()
    assert ready.url.startswith("http://127.0.0.1:")
    headers = [(name, value.encode("latin-1")) for name, value in request.headers.items()]
    response = http.request(ready.method, ready.url, headers=headers, content=ready.body)
    assert "x-amzn-requestid" in response.headers, "another route has answered"
    found = re.search("<Code>(.*)</Code>", response.text)
    return response.status_code, found[1] if found else response.headers.get("x-amzn-query-error", "").partition(";")[0]


def test_an_access_key_has_the_roles_of_its_user(site: Site) -> None:
    queue, other = site.queue(), site.queue()
    site.run(site.mq.users.add("sender", publish=[queue.name]))
    sqs = site.client(site.gateway(key_file=site.key_file).url, key=site.issue("sender"))
    Queue(sqs, queue.url).send(AWKWARD)
    assert code_of(sqs.receive_message, QueueUrl=queue.url) == "AccessDenied"
    assert code_of(sqs.send_message, QueueUrl=other.url, MessageBody="x") in ("AccessDenied", "NonExistentQueue")
    assert (bodies(queue.expect(1)), other.counts()) == ([AWKWARD], (0, 0, 0))


@pytest.mark.parametrize("way", ["header", "header-get", "query"])
def test_each_way_of_signing_works(site: Site, http: httpx.Client, way: str) -> None:
    queue = site.queue()
    assert answer(http, sending(site, queue, way=way, headers={"x-custom": "a   b"})) == (200, "")
    assert bodies(queue.expect(1)) == [AWKWARD]


def test_an_arn_has_the_region_of_a_query_signature(site: Site, http: httpx.Client, untouched: Queue) -> None:
    form = {"Action": "GetQueueAttributes", "AttributeName.1": "QueueArn"}
    url = signed(site.access_key, untouched.url, form, way="query").prepare().url
    assert f"arn:aws:sqs:eu-west-1:000000000000:{untouched.name}" in http.get(url).text


def test_a_signature_covers_the_compressed_body(site: Site, http: httpx.Client) -> None:
    queue, body = site.queue(), gzip.compress(b"Action=SendMessage&MessageBody=" + b"x" * 500_000)
    assert answer(http, sending(site, queue, body=body, headers={"content-encoding": "gzip"})) == (200, "")
    assert bodies(queue.expect(1)) == ["x" * 500_000]


def test_the_largest_message_is_signed(site: Site) -> None:
    queue, body = site.queue(), "é" * 2**19
    queue.send(body)
    assert bodies(queue.expect(1)) == [body]


def in_url(old: str, new: str) -> Callable[[AWSRequest], None]:
    def change(request: AWSRequest) -> None:
        request.url, request.params = request.prepare().url, {}
        request.url, count = re.subn(old, new, request.url, count=1)
        assert count

    return change


def in_header(name: str, old: str, new: str) -> Callable[[AWSRequest], None]:
    def change(request: AWSRequest) -> None:
        value, count = re.subn(old, new, request.headers.get(name, ""), count=1)
        assert count
        del request.headers[name]
        request.headers[name] = value

    return change


def setting(name: str, value: object) -> Callable[[AWSRequest], None]:
    return lambda request: setattr(request, name, value)


MISMATCH, INCOMPLETE = (403, "SignatureDoesNotMatch"), (400, "IncompleteSignature")
UNKNOWN = (403, "InvalidClientTokenId")
ALTERATIONS = {
    "body": ("header", setting("data", b"Action=SendMessage&MessageBody=other"), MISMATCH),
    "method": ("query", setting("method", "POST"), MISMATCH),
    "added body": ("query", setting("data", b"DelaySeconds=900"), MISMATCH),
    "path": ("header", in_url("/0{12}/", "/1/"), MISMATCH),
    "added parameter": ("header", in_url("$", "?MessageBody=other"), MISMATCH),
    "parameter": ("query", in_url("MessageBody=", "MessageBody=x"), MISMATCH),
    "repeated parameter": ("query", in_url("$", "&MessageBody=other"), MISMATCH),
    "lifetime": ("query", in_url("Expires=3600", "Expires=7200"), MISMATCH),
    "host": ("header", in_header("host", "^", "localhost"), MISMATCH),
    "signed header": ("header", in_header("x-custom", "a", "b"), MISMATCH),
    "repeated header": ("header", lambda request: request.headers.add_header("x-custom", "b"), MISMATCH),
    "day": ("header", in_header("x-amz-date", "^2", "3"), MISMATCH),
    "region": ("header", in_header("authorization", "eu-west-1", "eu-west-2"), MISMATCH),
    "signature": ("header", in_header("authorization", ".$", "\xff"), MISMATCH),
    "added action": ("query", in_header("x-amz-target", "^", "AmazonSQS.PurgeQueue"), INCOMPLETE),
    "unsigned host": ("header", in_header("authorization", "host;", ""), INCOMPLETE),
    "header signed twice": ("header", in_header("authorization", "host;", "host;host;"), INCOMPLETE),
    "algorithm": ("header", in_header("authorization", "HMAC", "ECDSA-P256"), INCOMPLETE),
    "no signature": ("header", in_header("authorization", ", Signature=.*", ""), INCOMPLETE),
    "no query signature": ("query", in_url("&X-Amz-Signature=.*", ""), INCOMPLETE),
    "no scope": ("header", in_header("authorization", "/.*aws4_request", ""), INCOMPLETE),
    "no date": ("header", in_header("x-amz-date", ".+", ""), INCOMPLETE),
    "date out of range": ("header", in_header("x-amz-date", ".+", "31 Dec 9999 23:59:59 -2300"), INCOMPLETE),
    "impossible date": ("header", in_header("x-amz-date", "T..", "T99"), INCOMPLETE),
    "long lifetime": ("query", in_url("Expires=3600", "Expires=604801"), INCOMPLETE),
    "invalid lifetime": ("query", in_url("Expires=3600", "Expires=%B2"), INCOMPLETE),
    "gateway key": ("header", in_header("authorization", "CORGI.{8}", "CORGI00000000"), UNKNOWN),
    "sealed token": ("header", in_header("authorization", ".{16}/", "0" * 16 + "/"), UNKNOWN),
}


@pytest.mark.parametrize("alteration", ALTERATIONS)
def test_an_altered_sqs_request_is_refused(site: Site, http: httpx.Client, untouched: Queue, alteration: str) -> None:
    way, alter, expected = ALTERATIONS[alteration]
    request = sending(site, untouched, way=way, headers={"x-custom": "a"})
    alter(request)
    assert (answer(http, request), untouched.counts()) == (expected, (0, 0, 0))


@pytest.mark.parametrize("payload_hash", ["UNSIGNED-PAYLOAD", "0" * 64])
def test_a_declared_hash_is_not_believed(site: Site, http: httpx.Client, untouched: Queue, payload_hash: str) -> None:
    assert answer(http, sending(site, untouched, headers={"X-Amz-Content-SHA256": payload_hash})) == MISMATCH


def test_a_signature_for_another_service_is_refused(site: Site, http: httpx.Client, untouched: Queue) -> None:
    assert answer(http, sending(site, untouched, service="sns")) == MISMATCH


def test_an_access_key_id_is_no_credential(site: Site, http: httpx.Client) -> None:
    key = site.access_key
    for secret in ("wrong", key.token, site.issue().secret):
        assert code_of(site.client(site.url, key=key._replace(secret=secret)).list_queues) == "SignatureDoesNotMatch"
    assert code_of(site.client(site.url, token=key.id).list_queues) == "InvalidClientTokenId"
    for text in (key.id, key.secret):
        assert http.get(f"{site.url}/v1/whoami", headers={"authorization": f"Bearer {text}"}).status_code == 401


@pytest.mark.parametrize(
    ("options", "valid"),
    [
        ({"age_s": 600}, True),
        ({"age_s": -890}, True),
        ({"age_s": 902}, False),
        ({"age_s": -1_200}, False),
        ({"way": "query", "age_s": 6 * 86_400, "expires": 604_800}, True),
        ({"way": "query", "age_s": 62, "expires": 60}, False),
        ({"way": "query", "age_s": -1_200, "expires": 604_800}, False),
    ],
    ids=str,
)
def test_a_stale_sqs_request_is_refused(site: Site, http: httpx.Client, options: dict[str, Any], valid: bool) -> None:
    queue = site.queue()
    assert answer(http, sending(site, queue, **options)) == ((200, "") if valid else (400, "RequestExpired"))
    assert queue.counts() == (int(valid), 0, 0)


def test_a_presigned_signature_is_refused_in_a_header(site: Site, http: httpx.Client, untouched: Queue) -> None:
    link = sending(site, untouched, way="query", age_s=62, expires=60).prepare().url
    fields = dict(parse_qsl(urlsplit(link).query))
    parts = [f"{name}={fields[f'X-Amz-{name}']}" for name in ("Credential", "SignedHeaders", "Signature")]
    headers = {"Authorization": f"AWS4-HMAC-SHA256 {', '.join(parts)}", "X-Amz-Date": fields["X-Amz-Date"]}
    moved = AWSRequest("GET", link.partition("&X-Amz-Signature=")[0], headers)
    assert (answer(http, moved), untouched.counts()) == (INCOMPLETE, (0, 0, 0))


@pytest.mark.parametrize(("age_s", "expected"), [(0, (200, "")), (902, (400, "RequestExpired"))])
def test_date_replaces_x_amz_date(site: Site, http: httpx.Client, age_s: int, expected: tuple[int, str]) -> None:
    form = {"Action": "ListQueues"}
    request = signed(site.access_key, site.url, form, age_s=age_s, headers={"Date": "replaced by the signer"})
    assert "X-Amz-Date" not in request.headers
    assert answer(http, request) == expected


def test_x_amz_date_outranks_a_date_from_a_proxy(site: Site, http: httpx.Client) -> None:
    request = signed(site.access_key, site.url, {"Action": "ListQueues"})
    request.headers["Date"] = "Mon, 01 Jan 2001 00:00:00 GMT"
    assert answer(http, request) == (200, "")


def test_the_go_sdk_learns_that_its_clock_is_wrong(site: Site, http: httpx.Client) -> None:
    headers = {"User-Agent": "aws-sdk-go-v2/1.51.1 os/linux"}
    request = signed(site.access_key, site.url, {"Action": "ListQueues"}, age_s=3_600, headers=headers)
    assert answer(http, request) == (403, "RequestTimeTooSkewed")
    assert "date" in http.post(site.url, headers=dict(request.headers), content=request.data).headers


@pytest.mark.parametrize("end", ["revocation", "removal", "expiry"])
def test_an_access_key_ends_with_its_token(site: Site, end: str) -> None:
    site.run(site.mq.users.add(end, monitor=True))
    sqs = site.client(site.url, key=site.issue(end, expires=1 if end == "expiry" else 3_600))
    if end != "expiry":
        assert code_of(sqs.list_queues) == ""
        [token] = site.run(site.mq.tokens.list(end))
        site.run(site.mq.tokens.revoke(token.id) if end == "revocation" else site.mq.users.remove(end))
    eventually_sync(lambda: code_of(sqs.list_queues) == "InvalidClientTokenId")


def test_session_tokens_keep_working(site: Site) -> None:
    queue, token = site.queue(), site.access_key.token
    for url in (site.url, site.gateway().url):
        Queue(site.client(url, token=token), queue.url).send("header")
    assert queue.counts() == (2, 0, 0)


def test_a_session_token_in_a_url_is_refused(site: Site, http: httpx.Client) -> None:
    queue, token = site.queue(), site.access_key.token
    queue.send("kept")
    form = {"Action": "ListQueues"}
    assert answer(http, signed(site.access_key, site.url, form, way="query", token="FwoGZXIvYXdz")) == (200, "")
    for key in (AccessKey("a", "b", ""), site.access_key):
        assert answer(http, signed(key, queue.url, {"Action": "PurgeQueue"}, way="query", token=token)) == UNKNOWN
    assert queue.counts() == (1, 0, 0)


def test_an_access_key_outranks_a_leftover_session_token(site: Site) -> None:
    for token in ("FwoGZXIvYXdz" * 200, "corgi_revoked"):
        assert code_of(site.client(site.url, key=site.access_key, token=token).list_queues) == ""


def test_a_refusal_says_what_is_missing(site: Site, tmp_path: Path) -> None:
    keys.add_key(tmp_path / "other.keys")
    for url, key, advice in [
        (site.url, None, "corgi token create --sqs"),
        (site.gateway().url, site.access_key, "--gateway-keys"),
        (site.gateway(key_file=tmp_path / "other.keys").url, site.access_key, "None of this gateway's keys"),
    ]:
        with pytest.raises(ClientError, match=f"InvalidClientTokenId.*{advice}"):
            site.client(url, key=key).list_queues()


def test_a_browser_follows_a_presigned_link(site: Site, http: httpx.Client) -> None:
    queue = site.queue()
    url = sending(site, queue, way="query").prepare().url
    assert http.get(url, headers=BROWSER | {"sec-fetch-site": "cross-site"}).status_code == 403
    assert http.get(url, headers=BROWSER | {"authorization": "Basic cHJveHk6cHJveHk="}).status_code == 200
    assert queue.counts() == (1, 0, 0)


@pytest.mark.parametrize("removed", [False, True])
def test_signatures_under_a_root_path(site: Site, http: httpx.Client, untouched: Queue, removed: bool) -> None:
    url = site.gateway(key_file=site.key_file, root_path="/mq/a~b", behind_proxy=True).url
    assert code_of(site.client(url, key=site.access_key).list_queues) == ""
    for path in ("", "/", f"/000000000000/{untouched.name}", "//0/a%20b"):
        request = signed(site.access_key, url + path, {"Action": "ListQueues"})
        if removed:  # by the proxy
            in_url("/mq/a~b", "")(request)
        assert answer(http, request) == (200, ""), path


def test_a_move_task_runs_with_an_access_key(site: Site) -> None:
    dead = site.queue()
    queue = site.queue(RedrivePolicy=redrive_to(dead))
    dead.send("x")
    site.sqs.start_message_move_task(SourceArn=dead.arn, DestinationArn=queue.arn)
    assert bodies(queue.expect(1)) == ["x"]


def test_a_task_needs_no_more_rights_to_pass_a_skipped_message(site: Site) -> None:
    dead = site.queue(fifo=True)
    queue = site.queue(fifo=True, RedrivePolicy=redrive_to(dead))
    dead.send("sent directly", "g")
    queue.send("letter", "g")
    eventually_sync(lambda: not queue.receive(VisibilityTimeout=0) and dead.counts()[0] == 2)
    site.run(site.mq.users.add("mover", publish=[queue.name], consume=[dead.name], groups=["sqs"]))
    rule = Rule("mover", True, Operation.ALTER_CONFIGS, Kind.TOPIC, dead.name)
    site.run(_change(site.mq._shell, Edit("grant", rules=(record_of(rule),))))
    site.client(site.url, key=site.issue("mover")).start_message_move_task(
        SourceArn=dead.arn, MaxNumberOfMessagesPerSecond=1
    )
    eventually_sync(lambda: site.sqs.list_message_move_tasks(SourceArn=dead.arn)["Results"][0]["Status"] == "COMPLETED")
    assert (bodies(queue.expect(1)), sum(dead.counts())) == (["letter"], 1)


def test_gateway_keys_rotate_without_a_restart(site: Site, tmp_path: Path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(keys, "RELOAD_S", 0)
    file = tmp_path / "gateway.keys"
    [old] = keys.add_key(file)
    running = site.gateway(key_file=file)

    def codes(*gateway_keys: keys.GatewayKey) -> list[str]:
        return [
            code_of(site.client(running.url, key=one.issue(site.access_key.token)).list_queues) for one in gateway_keys
        ]

    assert codes(old) == [""]
    _, new = keys.add_key(file)
    assert codes(old, new) == ["", ""]
    assert running.gateway.keys.issue(site.access_key.token) == new.issue(site.access_key.token)
    keys.remove_key(file, old.id)
    assert codes(old, new) == ["InvalidClientTokenId", ""]
    file.write_text(new.line[:-1])
    assert codes(old, new) == ["InvalidClientTokenId", ""]
    [record] = [one for one in caplog.records if one.levelno == logging.ERROR]
    assert "stay in use" in record.message
    assert new.line[:-1] not in record.message


def test_a_gateway_does_not_start_without_its_key_file(site: Site, tmp_path: Path) -> None:
    with pytest.raises(CorgiError, match="cannot be read") as caught:
        site.gateway(key_file=tmp_path / "absent")
    assert caught.value.code == "invalid-configuration"


def test_the_command_issues_access_keys(site: Site, tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("CORGI_TOKEN", site.access_key.token)
    site.run(site.mq.users.add("by-command", monitor=True))
    words = ["token", "create", "by-command", "--cluster", site.servers]
    assert main([*words, "--sqs", "--gateway-keys", str(tmp_path / "absent")]) != 0
    assert main([*words, "--gateway-keys", str(site.key_file)]) == 2
    assert not site.run(site.mq.tokens.list("by-command"))
    words += ["--sqs", "--gateway-keys", str(site.key_file)]
    assert main(words) == 0
    variables = dict(line.split("=") for line in capsys.readouterr().out.splitlines())
    assert list(variables) == ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
    assert main([*words, "--output", "json"]) == 0
    document = json.loads(capsys.readouterr().out)
    for id_, secret in (variables.values(), (document["access_key_id"], document["secret_access_key"])):
        assert code_of(site.client(site.url, key=AccessKey(id_, secret, "")).list_queues) == ""
    assert document["id"] in [token.id for token in site.run(site.mq.tokens.list("by-command"))]


def test_an_access_key_is_found_and_revoked_by_its_id(site: Site, http: httpx.Client, monkeypatch, capsys) -> None:
    site.run(site.mq.users.add("leaky", monitor=True))
    tokens = f"{site.url}/v1/tokens"
    first, second = [http.post(tokens, json={"user": "leaky", "sqs": True}, auth=ADMIN).json() for _ in range(2)]
    listed = http.get(tokens, params={"access_key_id": first["access_key_id"]}, auth=ADMIN).json()["items"]
    assert [token["id"] for token in listed] == [first["id"]]
    assert http.delete(f"{tokens}/{first['access_key_id']}").status_code == 401
    assert http.delete(f"{tokens}/{first['access_key_id']}", auth=ADMIN).status_code == 204
    assert http.delete(f"{tokens}/CORGI{'0' * 104}", auth=ADMIN).json()["code"] == "unknown-token"
    monkeypatch.setenv("CORGI_TOKEN", site.access_key.token)
    options = ["--cluster", site.servers, "--gateway-keys", str(site.key_file), "--output", "json"]
    assert main(["token", "list", "--access-key-id", second["access_key_id"], *options]) == 0
    assert [token["id"] for token in json.loads(capsys.readouterr().out)] == [second["id"]]
    assert main(["token", "revoke", second["access_key_id"], *options]) == 0
    assert site.run(site.mq.tokens.list("leaky")) == []


def test_the_http_api_issues_access_keys(site: Site, http: httpx.Client) -> None:
    site.run(site.mq.users.add("by-route", monitor=True))
    request = {"user": "by-route", "sqs": True}
    refused = http.post(f"{site.gateway().url}/v1/tokens", json=request, auth=ADMIN)
    assert (refused.status_code, list(site.run(site.mq.tokens.list("by-route")))) == (400, [])
    issued = http.post(f"{site.url}/v1/tokens", json=request, auth=ADMIN).json()
    key = AccessKey(issued["access_key_id"], issued["secret_access_key"], "")
    assert code_of(site.client(site.url, key=key).list_queues) == ""
    assert "access_key" not in http.post(f"{site.url}/v1/tokens", json={"user": "by-route"}, auth=ADMIN).text
    assert "access_key" not in http.get(f"{site.url}/v1/tokens", auth=ADMIN).text
