"""The error for a library that lacks a private attribute, or a local variable that is read from the call stack."""

import inspect
from typing import Any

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
        raise _unsupported(library, paths, tested)


def require_locals(library: str, function: Any, place: tuple[str, str], *names: str, tested: str) -> None:
    """Raise CorgiError "unsupported-version" unless a function's frames have this place and these local variables.

    A replacement from outside the library, such as a mock in an application's tests, hides the original and passes.

    Args:
        library: The library's name.
        function: One of its functions. Decorators are removed.
        place: The names of the module and of the function, by which its frame is found.
        *names: The variables, which may be parameters.
        tested: Versions of the library that have them.
    """
    function = inspect.unwrap(function)
    module = getattr(function, "__globals__", {}).get("__name__", "")
    if module.partition(".")[0] != place[0].partition(".")[0]:
        return
    code = function.__code__
    path = ".".join(place)
    if (module, code.co_name) != place:
        raise _unsupported(library, f"the function {path}", tested)
    for name in names:
        if name not in (*code.co_varnames, *code.co_cellvars):
            raise _unsupported(library, f"the variable {name} in {path}", tested)


def _unsupported(library: str, missing: str, tested: str) -> CorgiError:
    return CorgiError(
        "unsupported-version",
        f"Corgi {__version__} does not support the installed version of {library}, which lacks {missing}",
        hint=f"upgrade Corgi, or use {library} {tested}",
    )
