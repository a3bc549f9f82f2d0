"""Decoding the values in a journal's entries."""

from collections.abc import Callable

from corgi.base.errors import CorgiError
from corgi.base.jobs.flows import Entry
from corgi.client.flows.replay.errors import StepError
from corgi.client.values.supplements import supplemented


def decoded[T](decode: Callable[[bytes], T], entry: Entry) -> T:
    """Return the value in an entry. Raises CorgiError."""
    return decode(supplemented(entry.value or b"", entry.supplement))


def stored_value[T](decode: Callable[[bytes], T], entry: Entry, name: str) -> T:
    """Like ``decoded``, for a value that the function may have had before."""
    try:
        return decoded(decode, entry)
    except CorgiError as error:
        raise unfit(name, error) from error.__cause__


def unfit(name: str, error: CorgiError) -> StepError:
    """Return the error for a stored value that a deploy has made unreadable."""
    text = f"the stored value of {name!r} does not fit its type: {error.message}"
    return StepError.mismatch("codec", text, "make the type accept it, and retry the dead letter")
