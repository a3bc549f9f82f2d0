"""Dead-letter topic names and encoding: every group has a name, and every message fits."""

import random

import cramjam
import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base import records
from corgi.base.batches.batch import parse_header
from corgi.base.batches.compression import CODECS
from corgi.base.errors import CorgiError
from corgi.base.jobs import dead_letters as d
from corgi.base.levels import Level
from corgi.base.limits import BATCH_BYTES_MAX, MIB
from corgi.base.records import RecordFields, decode_batch, encode_batch
from corgi.base.topics import part_names
from corgi.base.topics.letter_topics import route_letter
from corgi.base.topics.partitioners import partition_of
from corgi.base.topics.topic_names import check_topic_name
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.core.state.metadata.settings import check_letter_limit, check_level, check_settings

ORIGIN = d.Origin("t" * 249, 9_999, 2**62)
LONGEST_ERROR = "\N{DOG}" * 5_000
TOPICS = st.lists(st.sampled_from(["a", ".dead", ".retry", ".", "-", "x" * 45]), max_size=5).map(
    lambda parts: "t" + "".join(parts)
)


def letter_of(key: bytes | None, value: bytes) -> RecordFields:
    return d.letter((key, value, [("mine", b"1")], 5), ORIGIN, 3, LONGEST_ERROR)


def decoded(batch: bytes) -> RecordFields:
    [record] = decode_batch(batch)
    return record.key, record.value, list(record.headers), record.timestamp


def test_legal_names_keep_their_form() -> None:
    assert part_names.dead_topic("orders", "billing.v2") == "orders.dead.billing.v2"
    assert part_names.retry_topic("orders", "billing") == "orders.retry.billing"
    assert part_names.dead_topic("t", "g" * 242) == "t.dead." + "g" * 242


def test_the_hashed_form_never_changes() -> None:
    assert part_names.dead_topic("orders", "billing: eu") == "orders.dead-billing__eu-d5bf3a5820f77562d6bde399038b0d8a"


@given(TOPICS, st.text(max_size=20) | st.text(min_size=240, max_size=300))
def test_every_group_has_legal_names_that_no_plain_name_shares(topic: str, group: str) -> None:
    for kind, name in (("dead", part_names.dead_topic(topic, group)), ("retry", part_names.retry_topic(topic, group))):
        check_topic_name(name)
        assert part_names.holds_letters(name)
        assert name == f"{topic}.{kind}.{group}" or not (".dead." in name or ".retry." in name)


def test_groups_with_similar_illegal_names_get_different_topics() -> None:
    groups = ["a b", "a:b", "a_b", "a b\n", "\udc80", "\udc81", "g" * 300, "g" * 301]
    assert len(
        {part_names.dead_topic(topic, group) for topic in ("t" * 248, "t" * 249) for group in groups}
    ) == 2 * len(groups)


def test_a_letter_replaces_the_headers_of_an_earlier_failure() -> None:
    first = d.letter((b"k", b"v", [("mine", None)], 5), d.Origin("a", 1, 2), 1, "first")
    _, _, headers, _ = d.letter(first, d.Origin("b", 3, 4), 2, "bad \udc80")
    assert list(headers) == [
        ("mine", None), (d.FIRST_ORIGIN, b"a/1/2"),
        (d.TOPIC, b"b"), (d.PARTITION, b"3"), (d.OFFSET, b"4"), (d.ATTEMPT, b"2"), (d.ERROR, b"bad ?"),
    ]  # fmt: skip


def test_only_a_letter_of_a_letter_names_its_first_origin() -> None:
    def first_origins(headers: list[tuple[str, bytes | None]], *topics: str) -> list[bytes | None]:
        fields: RecordFields = (b"k", b"v", headers, 5)
        for topic in topics:
            fields = d.letter(fields, d.Origin(topic, 1, 2), 1, "error")
        return [value for name, value in fields[2] if name == d.FIRST_ORIGIN]

    assert first_origins([], "a", "b", "c") == [b"a/1/2"]
    assert first_origins([], "a", "a") == []  # a retry
    assert first_origins([(d.FIRST_ORIGIN, b"old/0/0")], "a") == []  # release 0.4.0 has replayed it
    [cut] = first_origins([(d.TOPIC, b"x" * MIB)], "a")
    assert cut is not None
    assert len(cut) < 300


def test_the_largest_message_fits_unchanged_and_becomes_a_reference_below_level_3() -> None:
    value = random.Random(1).randbytes(BATCH_BYTES_MAX - 100)
    fields = letter_of(b"k", value)
    batch = d.encode_letter(fields)
    assert BATCH_BYTES_MAX < len(batch) <= d.LETTER_BYTES_MAX == d.limit_for(len(batch))
    assert decoded(batch) == fields
    key, left, headers, _ = decoded(d.encode_letter(fields, BATCH_BYTES_MAX))
    assert (key, left, dict(headers)[d.OMITTED]) == (b"k", None, b"%d" % len(value))
    assert dict(headers)[d.OFFSET] == b"%d" % ORIGIN.offset


def test_a_message_that_only_fitted_compressed_is_compressed() -> None:
    fields = letter_of(None, b"x" * 20 * MIB)
    assert not d.fits(fields)
    assert decoded(d.encode_letter(fields)) == fields


@pytest.mark.parametrize("codec", [None, *CODECS])
def test_letter_has_gzip_or_the_codec_of_its_producer(codec: str | None) -> None:
    fields = letter_of(None, bytes(100_000))
    stored = d.StoredRecord(encode_batch([fields], codec=codec), 0) if codec else None
    batch = d.encode_letter(fields, 50_000, stored)
    assert parse_header(batch).attributes == (CODECS.get(codec) or CODECS["gzip"])


def test_a_message_that_its_producer_compressed_better_is_wrapped(monkeypatch: pytest.MonkeyPatch) -> None:
    value = random.Random(1).randbytes(3 * MIB) * 3  # repeats beyond the window of our compression level
    with monkeypatch.context() as patched:
        patched.setattr(records, "compress", lambda _, data: bytes(cramjam.zstd.compress(data, level=9)))
        stored = encode_batch([(b"other", b"", (), 5), (b"k", value, [("mine", b"1")], 5)], codec="zstd")
    assert len(stored) < BATCH_BYTES_MAX
    fields = letter_of(b"k", value)
    wrapped = decoded(d.encode_letter(fields, stored=d.StoredRecord(stored, 1)))
    assert wrapped[:2] == (b"k", stored)
    assert d.unwrap(wrapped) == fields


@pytest.mark.parametrize("position", [b"0", b"x", None])
def test_unwrap_leaves_other_messages_alone(position: bytes | None) -> None:
    fields = (b"k", b"no batch", [(d.WRAPPED, position)], 5)
    assert d.unwrap(fields) == fields


def test_many_letters_are_packed_in_order() -> None:
    letters = [letter_of(b"%d" % i, bytes(size)) for i, size in enumerate([10, 600_000, 600_000, 10, 3 * MIB, 10])]
    batches = [decode_batch(batch) for batch in d.encode_letters(letters)]
    assert [[record.key for record in batch] for batch in batches] == [[b"0", b"1"], [b"2", b"3"], [b"4"], [b"5"]]


def test_a_letter_adapts_to_a_topic_that_an_operator_created() -> None:
    keyless = letter_of(None, b"v")
    assert route_letter(keyless, 5, 8, ParsedSettings.of({})) == (5, keyless)
    assert route_letter(keyless, 5, 8, ParsedSettings.of({"cleanup": "compact"})) == (5, letter_of(b"", b"v"))
    assert route_letter(letter_of(b"k", b"v"), 5, 3, ParsedSettings.of({"queues": "true"}))[0] == partition_of(
        b"k", 3, "murmur2"
    )


def test_only_letter_topics_at_level_3_get_the_larger_limit() -> None:
    config = {"max_batch_bytes": str(d.LETTER_BYTES_MAX)}
    check_settings(config)
    check_level(config, Level(3))
    check_letter_limit("t.dead.g", config)
    assert ParsedSettings.of(config).max_batch_bytes == d.LETTER_BYTES_MAX
    with pytest.raises(CorgiError, match="feature level 3 is required"):
        check_level(config, Level(2))
    with pytest.raises(CorgiError, match="except for dead letters"):
        check_letter_limit("t", config)
