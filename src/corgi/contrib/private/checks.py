"""The error for a library that lacks a private attribute."""

from __future__ import annotations

from corgi import CorgiError, __version__


def require(library: str, owner: object, *names: str, tested: str) -> None:
    """Raise CorgiError "unsupported-version" unless ``owner`` has all of these attributes.

    Args:
        library: The library's name.
        owner: One of its modules or classes, or an instance for attributes that a constructor sets.
        *names: The attributes.
        tested: Versions of the library that have them.
    """
    missing = [name for name in names if not hasattr(owner, name)]
    if missing:
        owner_name = getattr(owner, "__name__", type(owner).__name__)
        paths = ", ".join(f"{owner_name}.{name}" for name in missing)
        raise CorgiError(
            "unsupported-version",
            f"Corgi {__version__} does not support the installed version of {library}, which lacks {paths}",
            hint=f"upgrade Corgi, or use {library} {tested}",
        )
