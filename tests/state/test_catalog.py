"""Catalog propagation: in any order of updates, a catalog matches `__meta/0` at its end offset and never regresses."""

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from corgi.base import levels
from corgi.base.ids import META
from corgi.core.state.machine import Machine
from corgi.core.state.metadata import catalog
from corgi.core.state.metadata.catalog import Catalog, Update
from corgi.core.state.metadata.nodes import GroupPlacement, encode_changes, placement_change
from corgi.core.state.metadata.topics import TopicRecord, encode_topic_record

NODE = st.integers(0, 2)
STEP = st.one_of(st.sampled_from("abc"), st.integers(1, 2), st.tuples(NODE), st.tuples(NODE, NODE, st.integers(0, 9)))


def empty() -> Machine:
    machine = Machine(0, 1)
    machine.level, machine.applied = levels.NEWEST, 1
    return machine


def append(machine: Machine, batch: bytes) -> None:
    assert not machine.append(batch, META, 0, 0, len(batch)).error


@example(["a", "b", (0,), "a", (2,), (0, 2, 2)], 100)
@given(st.lists(STEP, min_size=10, max_size=60), st.sampled_from([1, 100]))
def test_a_catalog_is_the_partition_as_of_its_end(steps, journal_max) -> None:
    truth, machines = empty(), [empty() for _ in range(3)]
    catalogs = [Catalog(machine) for machine in machines]
    log, was = [], [({}, truth.nodes.view)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(catalog, "JOURNAL_MAX", journal_max)
        for step in steps:
            ends = [one.end for one in catalogs]
            match step:
                case str():
                    record = None if truth.topics.get(step) else TopicRecord(0, 1, 0, 1, {})
                    log.append(encode_topic_record(step, record, 1))
                case int():
                    log.append(encode_changes([placement_change(0, GroupPlacement((step,)))], 1))
                case (node,):
                    for batch in log[machines[node].topics.end :][:3]:
                        append(machines[node], batch)
                    catalogs[node].follow()
                case (node, other, since):
                    sent = msgspec.msgpack.encode(catalogs[other].since(min(since, ends[other])))
                    if catalogs[node].take(msgspec.msgpack.decode(sent, type=Update)):
                        assert catalogs[node].end >= ends[other]
            if len(log) == len(was):
                append(truth, log[-1])
                was.append((dict(truth.topics.by_name), truth.nodes.view))
            for one, end in zip(catalogs, ends, strict=True):
                assert one.end >= end
                assert (one.topics.by_name, one.nodes.view) == was[one.end]
