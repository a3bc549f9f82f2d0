"""Sources of access tokens as keys, by which clients and connection pools are shared."""

from typing import Any


def hashable_token(token: Any) -> Any:
    """Return a token or its source in a form that has a hash. A callable dataclass, for example, has none."""
    try:
        hash(token)
    except TypeError:
        if callable(token):
            return token.__call__  # a bound method is hashed by the identity of its object
    return token
