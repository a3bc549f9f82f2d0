"""The old password that a user keeps during a rotation, in the directory and at a login."""

from functools import reduce

import msgspec
import pytest

from corgi.base import levels
from corgi.base.auth.credentials import ITERATIONS_MIN, PLAIN, SCRAM_SHA_256, SCRAM_SHA_512, Derivation, credential_of
from corgi.base.auth.directory import EMPTY, Directory, Edit
from corgi.base.auth.policy import Policy
from corgi.base.auth.security import OPEN
from corgi.base.errors import CorgiError
from corgi.core.state.metadata.directory import Change, changed, merged, sections


def credential(password, mechanism=SCRAM_SHA_256, salt=b"salt"):
    return str(credential_of(Derivation(mechanism, password, salt, ITERATIONS_MIN)))


def both(password):
    return credential(password), credential(password, SCRAM_SHA_512)


def after(directory, action, *credentials, level=levels.NEWEST, **fields):
    return changed(directory, Change((Edit(action, "ann", credentials, **fields),)), 1, level)


def accepted(directory, mechanism=PLAIN):
    stored = Policy(OPEN, directory).credential(mechanism, "ann")
    salted = {password: stored.derivation(password).run() for password in (b"old", b"new", b"third")}
    return [password for password in salted if any(one.fits(salted[password]) for one in stored.accepted)]


@pytest.fixture(scope="module")
def before():
    return after(EMPTY, "add-user", *both(b"old"))


@pytest.fixture(scope="module")
def rotating(before):
    return after(before, "rotate-password", *both(b"new"))


def test_repeated_requests_change_nothing(rotating):
    assert after(rotating, "rotate-password", *both(b"new")) is rotating
    dropped = after(rotating, "drop-old-password")
    assert after(dropped, "drop-old-password") is dropped
    assert accepted(dropped) == [b"new"]


def test_third_password_is_refused(rotating):
    with pytest.raises(CorgiError, match="already has two passwords"):
        after(rotating, "rotate-password", *both(b"third"))


def test_new_password_needs_every_salt_of_the_old_one(before):
    for credentials in ([credential(b"new")], [credential(b"new", salt=b"other"), credential(b"new", SCRAM_SHA_512)]):
        with pytest.raises(CorgiError, match="changed meanwhile"):
            after(before, "rotate-password", *credentials)


def test_plain_change_ends_a_rotation_and_other_settings_do_not(rotating):
    assert accepted(after(rotating, "update-user", *both(b"third"))) == [b"third"]
    assert accepted(after(rotating, "update-user", admin=True)) == [b"old", b"new"]


def test_kafka_change_ends_a_rotation(rotating):
    replaced = after(rotating, "put-credential", credential(b"third", salt=b"other"))
    found = [accepted(replaced, one) for one in (PLAIN, SCRAM_SHA_256, SCRAM_SHA_512)]
    assert found == [[b"third"], [b"third"], [b"new"]]
    assert accepted(after(rotating, "drop-credential", SCRAM_SHA_256), SCRAM_SHA_256) == []


def test_old_password_of_one_mechanism_works_for_plain():
    only_512 = after(EMPTY, "add-user", credential(b"old", SCRAM_SHA_512))
    assert accepted(after(only_512, "rotate-password", *both(b"new"))) == [b"old", b"new"]


def test_snapshot_keeps_the_old_password(rotating):
    pieces = [msgspec.msgpack.decode(piece, type=Directory) for piece in sections(rotating)]
    assert accepted(reduce(merged, pieces)) == [b"old", b"new"]


@pytest.mark.parametrize("action", ["rotate-password", "drop-old-password"])
def test_rotation_needs_its_feature_level(before, action):
    with pytest.raises(CorgiError, match="feature level 9"):
        after(before, action, *both(b"new"), level=levels.Level(8))
