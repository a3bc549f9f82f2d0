"""Mutants of mirrored topics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from corgi.base.mirrors import MirrorEntry
from corgi.sim.mutants.mutant import Mutant
from corgi.sim.run import Options
from corgi.state import mirrored
from corgi.state.index import MirrorState, PartitionLog


def append_at_any_end() -> tuple[object, str, Callable[..., Any]]:
    is_current = mirrored._is_current

    def unconditional(entry: MirrorEntry, log: PartitionLog, mirror: MirrorState) -> bool:
        return is_current(msgspec.structs.replace(entry, end=log.end), log, mirror)

    return mirrored, "_is_current", unconditional


MIRROR_MUTANTS = {
    "mirror-appends-at-any-end": Mutant(
        "a mirror's batches are stored only if the partition ends where the mirror expects",
        (append_at_any_end,),
        ("mirror-differs",),
        rate=0.15,
        options=Options(focus="mirror"),
    ),
}
