"""The audit entry of a change to the object store."""

from corgi.broker.access.entries import Entry, NameOf, detail
from corgi.wire.store_messages import ChangeStore, StoreAction


def audit_change(request: ChangeStore, _: NameOf) -> Entry:
    action = StoreAction(request.action).name.lower().replace("_", "-")
    location = request.location.partition("?")[0]
    details = detail(group=request.group, force=request.force or None, objects=len(request.objects) or None)
    return f"store-{action}", location, details
