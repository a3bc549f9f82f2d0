"""The keys that ``corgi pub --key-column`` takes from JSON Lines."""

import pytest

from corgi.base.errors import CorgiError
from corgi.cli.messages.input_csv import CsvFormat
from corgi.cli.messages.input_lines import key_reader, read_chunks

ADA = b'{"note": "5\\" nails, \\"customer\\": x", "customer": "ada"}'


@pytest.fixture
def records(tmp_path):
    def read(text, column, separator=None):
        (tmp_path / "input").write_bytes(text)
        key_of = key_reader(column=column, separator=separator)
        chunks = read_chunks(str(tmp_path / "input"), csv=CsvFormat(column, separator))
        return [record for chunk in chunks for line in chunk if (record := key_of(line))]

    return read


@pytest.mark.parametrize("start", [b"", b"\n \n", b"\xef\xbb\xbf"])
@pytest.mark.parametrize("ending", [b"\n", b"\r\n"])
def test_key_is_the_named_field(records, start, ending):
    lines = [ADA, b' {"customer": 12345678901234567890123}', b'{"customer": "\\u00e9"}']
    found = records(start + ending.join([*lines, b""]), "customer")
    assert found == list(zip([b"ada", b"12345678901234567890123", "\u00e9".encode()], lines, strict=True))


@pytest.mark.parametrize(
    ("text", "column", "problem"),
    [
        (ADA, "1", "line 1 has no field '1'; its fields are: note, customer"),
        (b"\n" + ADA + b'\n{"Customer": "bob"}', "customer", "line 3 has no field"),
        (b'{"customer": null}', "customer", "line 1 has null as its 'customer'"),
        (b'{"customer": 1.5}', "customer", "has 1.5 as its"),
        (b'{"customer": "\xe9"}', "customer", "UTF-8"),
        (ADA + b"\nada,1", "customer", "line 2 is no JSON object"),
        (b'{\n  "customer": "ada"\n}', "1", "line 1 is no JSON object"),
        (b"[" + ADA + b"]", "1", "line 1 is no JSON object"),
        (b'[1, "ada"]', "2", "line 1 is no JSON object"),
        (b'{"a":' + b"[" * 100_000, "a", "line 1 is no JSON object"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_line_without_such_a_key_is_refused(records, text, column, problem):
    with pytest.raises(CorgiError, match=problem):
        records(text, column)


@pytest.mark.parametrize("key", [b"{6B29FC40-CA47}", b"[2027-01-10]", b"[17]"])
def test_csv_may_begin_with_a_bracket(records, key):
    assert records(key + b",1", "1") == [(key, key + b",1")]


def test_separator_selects_csv(records):
    assert records(b'{"a": 1}\tada', "2", "\t") == [(b"ada", b'{"a": 1}\tada')]
