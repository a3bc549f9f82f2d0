"""Logging of unexpected exceptions: those that stop a node, and those that a scope contains."""

import logging
import traceback
from pathlib import Path

from corgi.base.errors import InvariantError
from corgi.broker.service.scopes import Scopes

logger = logging.getLogger("corgi.node")


def survive_bugs(scopes: Scopes) -> None:
    """Let a node's scopes contain exceptions, and log their tracebacks."""
    scopes.admit = lambda _error: None
    scopes.log_traceback = log_traceback


def log_traceback(subject: str, error: Exception) -> None:
    logger.error("internal error in %s", subject, exc_info=error)


def log_fatal(error: Exception) -> None:
    logger.error("an internal error stops the node", exc_info=error)


def fault_of(error: Exception) -> InvariantError:
    """Return an InvariantError that names the exception and its location. The traceback is logged."""
    log_fatal(error)
    frames = traceback.extract_tb(error.__traceback__)
    place = f"{Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else "?"
    return InvariantError(f"{type(error).__name__} at {place}: {error}")
