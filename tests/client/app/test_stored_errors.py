"""The exception that a replay raises in place of a step's."""

import enum
import http
import json
import subprocess
import sys
import urllib.error
from datetime import date, datetime, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import httpx
import pydantic
import pytest

import corgi
from corgi.client.flows.replay.stored_errors import decode_error, encode_error


class Refused(Exception):
    pass


class Slotted(Exception):
    __slots__ = ("code",)

    def __init__(self):
        self.code = 51


class Reason(enum.Enum):
    FUNDS = "funds"
    LIMIT = (1, 2)


class Rights(enum.Flag):
    READ = 1
    WRITE = 2


def refuse(subject):
    raise Refused(subject)


def replayed(error):
    return decode_error(encode_error(error), refuse)


def local_error():
    class Local(KeyError):
        pass

    return Local("key")


ERRORS = [
    ValueError(),
    KeyError("key"),
    FileNotFoundError(2, "No such file", "a.txt"),
    json.JSONDecodeError("bad", "{", 1),
    subprocess.CalledProcessError(3, ["ls"]),
    corgi.CorgiError("timeout", "too slow"),
    corgi.JobFailed("id", "dead", "broken"),
    Slotted(),
]


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_error_keeps_its_class_text_and_attributes(error):
    copy = replayed(error)
    assert (type(copy), str(copy), copy.args, vars(copy)) == (type(error), str(error), error.args, vars(error))
    for name in ("code", "errno", "filename"):
        assert getattr(copy, name, None) == getattr(error, name, None)


@pytest.mark.parametrize("member", [*Reason, Rights.READ | Rights.WRITE, http.HTTPStatus.PAYMENT_REQUIRED], ids=str)
def test_member_of_an_enum_keeps_its_identity(member):
    error = Refused(member)
    error.reason = member
    copy = replayed(error)
    assert (type(copy), copy.reason is member, copy.args[0] is member) == (Refused, True, True)


def test_amounts_ids_and_times_are_restored():
    noon = datetime(2027, 3, 27, 12, tzinfo=ZoneInfo("Europe/Berlin"))
    error = Refused(Decimal("1.50"), UUID(int=7), noon, noon.timetz(), date(2027, 1, 1), timedelta(days=3))
    copy = replayed(error)
    assert (type(copy), repr(copy)) == (Refused, repr(error))


def test_member_that_no_longer_exists_cannot_be_read():
    copy = decode_error(encode_error(Refused(Reason.FUNDS)).replace(b"funds", b"other"), refuse)
    with pytest.raises(Refused, match="the attribute '0'"):
        bool(copy.args[0])


def test_class_that_each_call_creates_is_caught_as_any_of_them():
    errors = local_error(), local_error()
    assert all(isinstance(replayed(errors[0]), type(error)) for error in errors)


def test_group_keeps_its_members_and_causes():
    member = KeyError("key")
    member.__cause__ = OSError("disk")
    copy = replayed(ExceptionGroup("two", [member, ExceptionGroup("one", [ValueError(1)])]))
    assert repr(copy) == "ExceptionGroup('two', [KeyError('key'), ExceptionGroup('one', [ValueError(1)])])"
    assert repr(copy.exceptions[0].__cause__) == "OSError('disk')"


@pytest.mark.parametrize("value", [object(), (1, 2), {1: 2}, b"bytes", float("nan"), "x" * 20_000])
def test_attribute_that_json_would_change_cannot_be_read(value):
    error = urllib.error.URLError("no route")
    error.detail = value
    copy = replayed(error)
    assert type(copy) is urllib.error.URLError
    assert (str(copy), copy.reason) == (str(error), "no route")
    with pytest.raises(Refused, match="the attribute 'detail' of its URLError"):
        bool(copy.detail)


def test_http_error_keeps_the_status_of_its_response():
    response = httpx.Response(402, request=httpx.Request("POST", "http://bank.invalid"))
    with pytest.raises(httpx.HTTPStatusError) as raised:
        response.raise_for_status()
    copy = replayed(raised.value)
    assert (type(copy), str(copy), copy.response.status_code) == (httpx.HTTPStatusError, str(raised.value), 402)
    with pytest.raises(Refused, match="the attribute 'response'"):
        copy.response.json()


def test_error_keeps_one_that_it_wraps():
    assert type(replayed(urllib.error.URLError(TimeoutError("slow"))).reason) is TimeoutError


def test_pydantics_error_can_be_caught():
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(int).validate_python("one")
    copy = replayed(raised.value)
    assert (isinstance(copy, pydantic.ValidationError), str(copy)) == (True, str(raised.value))
    with pytest.raises(Refused, match="the attribute 'errors'"):
        copy.errors()


def test_class_that_no_longer_exists_is_refused():
    stored = encode_error(Slotted()).replace(b'"Slotted"', b'"Renamed"')
    with pytest.raises(Refused, match="Renamed, which no longer exists"):
        decode_error(stored, refuse)


def test_class_of_a_module_that_is_not_imported_keeps_its_name_and_bases():
    copy = decode_error(encode_error(local_error()).replace(__name__.encode(), b"absent_library"), refuse)
    assert (type(copy).__name__, isinstance(copy, KeyError), str(copy)) == ("Local", True, "'key'")
    assert "absent_library" not in sys.modules
