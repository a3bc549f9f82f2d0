"""The public names of every release still exist, unless the changelog announces a break. ``record.py`` records them."""

import asyncio
import re

import pytest
from tools.lock import ROOT
from tools.release import breaks_since
from tools.required_actions import Break

import corgi
from corgi import integration
from stored import interface
from stored.contents import PATIENT
from stored.releases import RELEASES, recorded_names

pytestmark = pytest.mark.long

HIDDEN_DEFAULTS = {  # they still apply, but are no longer in the signature
    "command dev lost --nodes=3",
    "command job list lost --state='running'",
    "sdk corgi.Topic.publish lost acks='quorum'",
    "sdk corgi.sync.Corgi.publish lost acks='quorum'",
    "sdk corgi.sync.Topic.publish lost acks='quorum'",
}


@pytest.fixture(scope="module")
def names():
    def with_blocking_client(mq):
        with corgi.connect_sync(mq.servers, **PATIENT) as blocking_mq:
            return interface.describe(mq, blocking_mq)

    async def describe():
        async with corgi.embedded(**PATIENT) as mq:
            return await asyncio.to_thread(with_blocking_client, mq)

    return asyncio.run(describe())


@pytest.mark.parametrize("release", RELEASES)
def test_released_names_remain(release, names):
    announced = breaks_since(ROOT, release)
    found = sorted(set(interface.breaks(recorded_names(release), names, announced)) - HIDDEN_DEFAULTS)
    assert not found, "\n".join(found)


def test_integration_gains_no_names():
    released = re.findall(r"sdk corgi\.integration\.(\w+)", " ".join(recorded_names("0.4.0")))
    assert set(integration.__all__) <= set(released)


@pytest.mark.parametrize(
    ("function", "compatible"),
    [
        (lambda topic, limit=5, *, added=1: None, True),
        (lambda topic="", limit=5: None, True),
        (lambda topic: None, False),
        (lambda name, limit=5: None, False),
        (lambda topic, limit=6: None, False),
        (lambda topic, *, limit=5: None, False),
        (lambda topic, added=1, limit=5: None, False),
        (lambda topic, limit=5, *, added: None, False),
    ],
)
def test_changed_signature_is_judged(function, compatible):
    old = {"call": list(interface._parameters(lambda topic, limit=5: None))}
    new = {"call": list(interface._parameters(function))}
    assert any(interface.breaks(old, new)) != compatible


def test_only_the_announced_break_is_accepted():
    old = {"sdk mq.run": ["limit=5", "stay"], "sdk mq.get": ["limit=5"], "sdk mq.old": [], "sdk sync.run": []}
    found = interface.breaks(old, {"sdk mq.run": [], "sdk mq.get": []}, [Break(["mq.run(limit=6)", "mq.old"])])
    assert list(found) == ["sdk mq.run lost stay", "sdk mq.get lost limit=5", "sdk sync.run is gone"]


def test_removed_name_is_a_break():
    assert list(interface.breaks({"old": []}, {"new": []})) == ["old is gone"]
