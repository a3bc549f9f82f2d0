"""Finding values that only the garbage collector can free."""

import gc
from contextlib import contextmanager


@contextmanager
def copies_in_cycles(text):
    """Yield a list, which at the end has the sizes of the text's copies that only the garbage collector could free."""
    found = []
    gc.collect()
    gc.disable()
    try:
        yield found
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        reached, seen = list(gc.garbage), set(map(id, gc.garbage))
        for one in reached:
            if (type(one) is bytes and text.encode() in one) or (type(one) is str and text in one):
                found.append(len(one))
            # Structs without garbage collection do not report their fields.
            fields = [getattr(one, name) for name in getattr(one, "__struct_fields__", ()) if not isinstance(one, type)]
            untracked = [held for held in (*gc.get_referents(one), *fields) if not gc.is_tracked(held)]
            reached += [held for held in untracked if id(held) not in seen]
            seen.update(map(id, untracked))
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
