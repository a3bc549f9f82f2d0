"""Buckets that throttle, hang or lack features, and the settings with which they are reached."""

import ssl
from base64 import b64decode
from datetime import timedelta
from hashlib import sha256

import pytest
from fake_bucket import HANG, NOWHERE, Response, error, fake_bucket, use_dummy_credentials

from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.server.backup import bucket_clients, buckets
from corgi.server.backup.bucket_clients import resolve_bucket
from corgi.server.backup.buckets import Patience
from corgi.server.backup.stores import IMPATIENT, open_node_store, open_store
from corgi.server.cluster_folder import ClusterFolder
from corgi.server.machine_files import Site
from waiting import PATIENCE_S

pytestmark = pytest.mark.extended

LOCATION = "s3://bucket"


@pytest.fixture
def bucket(monkeypatch):
    use_dummy_credentials(monkeypatch)
    monkeypatch.setattr(buckets, "FIRST_BACKOFF_S", 0.0)
    monkeypatch.setitem(bucket_clients._QUICK_RETRIES, "max_retries", 0)
    with fake_bucket() as served:
        monkeypatch.setenv("AWS_ENDPOINT_URL", served.endpoint)
        yield served


@pytest.fixture
def profiles(bucket, tmp_path, monkeypatch):
    """The profile "other" has keys and a region, and "sso" has no keys."""
    (tmp_path / "credentials").write_text("[other]\naws_access_key_id = other-key\naws_secret_access_key = a%b\n")
    (tmp_path / "config").write_text("[profile other]\nregion = eu-west-9\n[profile sso]\nsso_session = work\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))


def failure(call, *arguments):
    with pytest.raises(CorgiError) as raised:
        call(*arguments)
    return raised.value


def signer(bucket):
    """Return the key and the region of the latest request."""
    key, _, region, *_ = bucket.requests[-1].headers["Authorization"].partition("Credential=")[2].split("/")
    return key, region


@pytest.mark.parametrize("response", [error(503, "SlowDown"), Response(429), error(400, "RequestTimeout")])
def test_command_outlasts_throttling(bucket, response):
    bucket.fail(*[response] * 20)
    open_store(LOCATION).put("one", b"1")
    assert bucket.objects == {"one": b"1"}


def test_command_gives_up_in_the_end(bucket):
    bucket.fault = lambda _: error(503, "SlowDown")
    assert "503" in failure(open_store(LOCATION, patience=Patience(PATIENCE_S, MIB, 0.05)).get, "one").message


def test_refusal_is_not_retried(bucket):
    bucket.fail(error(403, "AccessDenied"))
    assert failure(open_store(LOCATION).get, "one").code == "backup-store-failed"


def test_endpoint_that_never_answered_is_not_waited_for(bucket):
    store = open_store(LOCATION, endpoint=f"http://{NOWHERE}", patience=Patience(PATIENCE_S, MIB, 3600))
    assert failure(store.exists).code == "backup-store-failed"


def test_command_repeats_a_request_that_timed_out(bucket):
    bucket.fail(HANG)
    open_store(LOCATION, patience=Patience(0.3, MIB, PATIENCE_S)).put("one", b"1")
    assert bucket.objects == {"one": b"1"}


def test_node_leaves_retries_to_its_caller(bucket):
    bucket.fail(error(503, "SlowDown"))
    assert failure(open_node_store(LOCATION).put, "one", b"1").code == "backup-store-failed"


@pytest.mark.parametrize("method", ["get", "listing", "delete"])
def test_hung_request_of_a_node_ends(bucket, method):
    bucket.fail(HANG)
    store = open_store(LOCATION, patience=IMPATIENT._replace(request_s=0.05, bytes_per_s=1))
    assert "timed out" in failure(getattr(store, method), "one").message


def test_large_object_is_one_request_that_leaves_no_parts(bucket):
    bucket.fail(error(403, "AccessDenied"))
    failure(open_store(LOCATION).put, "large", bytes(65 * MIB))
    assert [(request.method, request.query) for request in bucket.requests] == [("PUT", {})]


@pytest.mark.parametrize("call", [("get", "one"), ("delete", "one"), ("listing", ""), ("replace", "one", b"1", b"2")])
def test_missing_bucket_is_not_a_missing_object(bucket, call):
    found = failure(getattr(open_store("s3://misspelled"), call[0]), *call[1:])
    assert (found.code, found.message) == ("backup-store-failed", "the bucket of s3://misspelled does not exist")


def test_bare_404_means_missing_only_if_a_listing_agrees(bucket):
    store = open_store(LOCATION)
    store.put("a/present", b"1")
    bucket.fault = lambda request: Response(404) if request.key else None
    assert failure(store.get, "a/absent").code == "backup-damaged"
    assert failure(store.get, "a/present").code == "backup-store-failed"
    bucket.fault = lambda _: Response(404, b"<html>no such route</html>")
    assert failure(store.get, "a/absent").code == "backup-store-failed"


@pytest.mark.parametrize("old", [None, b"1"])
@pytest.mark.parametrize("refusal", [None, error(501, "NotImplemented")])
def test_replace_loses_to_a_write_after_its_comparison(bucket, old, refusal):
    def overtake(request):
        if request.is_conditional:
            bucket.objects["owner"] = b"theirs"
            return refusal
        return None

    bucket.objects.update({"owner": old} if old else {})
    bucket.fault = overtake
    assert not open_store(LOCATION).replace("owner", old, b"ours")
    assert bucket.objects == {"owner": b"theirs"}


@pytest.mark.parametrize("status", [400, 405, 412, 501])
def test_replace_compares_where_conditions_are_refused(bucket, status):
    bucket.fault = lambda request: error(status, "NotImplemented") if request.is_conditional else None
    store = open_store(LOCATION)
    assert store.replace("owner", None, b"1")
    assert not store.replace("owner", b"0", b"2")
    assert store.replace("owner", b"1", b"2")
    assert bucket.objects == {"owner": b"2"}


def test_replace_succeeds_if_only_its_response_was_lost(bucket):
    def lose_response(request):
        if request.method == "PUT" and bucket.serve(request).status == 200:
            return error(500, "InternalError")
        return None

    bucket.fault = lose_response
    assert open_store(LOCATION).replace("owner", None, b"1")


@pytest.mark.parametrize("code", ["BadDigest", "ExpiredToken", "InvalidRequest"])
def test_one_refusal_costs_no_write_its_condition(bucket, code):
    store = open_store(LOCATION)
    bucket.fail(None, error(400, code))
    assert store.replace("owner", None, b"1")
    assert store.replace("owner", b"1", b"2")
    assert all(request.is_conditional for request in bucket.requests if request.method == "PUT")


def test_refused_conditions_are_logged_and_tried_again(bucket, caplog):
    store = open_store(LOCATION)
    bucket.fault = lambda request: error(400, "InvalidArgument") if request.is_conditional else None
    assert store.replace("owner", None, b"1")
    assert store.replace("owner", b"1", b"2")
    assert caplog.text.count("refuses conditional writes") == 1
    bucket.fail()
    assert store.replace("owner", b"2", b"3")
    assert bucket.requests[-1].is_conditional


def test_uploads_have_the_checksum_that_object_lock_requires(bucket, monkeypatch):
    open_store(LOCATION).put("one", b"1")
    assert b64decode(bucket.requests[-1].headers["x-amz-checksum-sha256"]) == sha256(b"1").digest()
    monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")
    open_store(LOCATION).put("one", b"1")
    assert "x-amz-checksum-sha256" not in bucket.requests[-1].headers


@pytest.mark.parametrize("variable", ["AWS_PROXY_URL", "HTTP_PROXY"])
def test_proxy_comes_from_the_environment(bucket, monkeypatch, variable):
    monkeypatch.setenv(variable, bucket.endpoint)
    open_store(LOCATION, endpoint=f"http://{NOWHERE}").put("one", b"1")
    assert bucket.requests[-1].headers["Host"] == NOWHERE


def test_ca_bundle_is_trusted(bucket, tmp_path, monkeypatch):
    site = Site(cluster="0" * 32, servers="127.0.0.1")
    files = ClusterFolder.create(tmp_path / "cluster", site).issue_gateway(["127.0.0.1"], timedelta(days=1))
    (key,) = files.glob("*.key")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(key.with_suffix(".crt"), key)
    with fake_bucket(context) as secure:
        location = f"{LOCATION}?endpoint={secure.endpoint}"
        assert failure(open_store(location).exists).code == "backup-store-failed"
        monkeypatch.setenv("AWS_CA_BUNDLE", str(files / "ca.crt"))
        assert not open_store(location).exists()
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "absent"))
    assert failure(open_store, location).code == "invalid-argument"


@pytest.mark.usefixtures("bucket")
def test_missing_system_certificates_are_named(tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "absent"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    assert "No CA certificates" in failure(open_store, LOCATION).message


@pytest.mark.usefixtures("profiles")
def test_profile_variable_applies_without_key_variables(bucket, monkeypatch):
    monkeypatch.setenv("AWS_PROFILE", "other")
    open_store(LOCATION).exists()
    assert signer(bucket) == ("corgi", "us-east-1")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"):
        monkeypatch.delenv(name)
    open_store(LOCATION).exists()
    assert signer(bucket) == ("other-key", "eu-west-9")


@pytest.mark.usefixtures("profiles")
def test_unusable_profile_variable_is_ignored_with_a_warning(bucket, monkeypatch, caplog):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setenv("AWS_PROFILE", "absent")
    assert resolve_bucket(LOCATION, "").profile == ""  # without a request, which would ask for the machine's role
    assert "AWS_PROFILE is ignored" in caplog.text


@pytest.mark.usefixtures("profiles")
def test_location_overrides_the_variables(bucket, monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "of-the-first-server")
    with fake_bucket() as second:
        open_store(f"{LOCATION}/p?endpoint={second.endpoint}&region=far&profile=other").put("one", b"1")
        assert (second.objects, bucket.requests) == ({"p/one": b"1"}, [])
        assert signer(second) == ("other-key", "far")
        assert "x-amz-security-token" not in second.requests[-1].headers


@pytest.mark.usefixtures("profiles")
@pytest.mark.parametrize(
    "location",
    [
        "s3://bucket?profile=absent",
        "s3://bucket?profile=sso",
        "s3://bucket?secret_access_key=hunter2",
        "s3://key:hunter2@bucket",
        "s3://key:hun/ter2@bucket?",
        f"s3://bucket?endpoint=http://key:hunter2@{NOWHERE}",
        "s3://bucket?endpoint=localhost",
        "gs://bucket?region=eu",
        "ftp://key:hunter2@localhost",
        "az:///prefix",
    ],
)
def test_wrong_location_is_refused_without_its_secret(location):
    found = failure(open_store, location)
    assert found.code == "invalid-argument"
    assert "ter2" not in found.message


def test_azure_location_names_its_account_and_container(bucket):
    store = open_store(f"az://bucket/prefix?account=mine&endpoint={bucket.endpoint}")
    store.put("one", b"1")
    assert bucket.objects == {"prefix/one": b"1"}
    assert bucket.requests[-1].headers["Authorization"].startswith("SharedKey mine:")
    bucket.fail(error(404, "BlobNotFound"), error(404, "ContainerNotFound"))
    assert [failure(store.get, "one").code for _ in range(2)] == ["backup-damaged", "backup-store-failed"]


def test_azure_deletion_of_an_absent_blob_is_a_404():
    text = "Bulk delete request failed for key one: The specified blob does not exist. (code: 404)"
    assert buckets._RequestError(FileNotFoundError(text)).status == 404
