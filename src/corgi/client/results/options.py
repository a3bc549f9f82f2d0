"""The keyword arguments of submitted jobs. Defining an app loads these, and nothing that submits."""

from __future__ import annotations

from typing import TypedDict

from corgi.client.arguments import Duration, Headers, Time
lazy from corgi.client.publish.job_options import Expiry
lazy from corgi.client.publish.publishing import Key


class RequestOptions(TypedDict, total=False):
    """The options of a request; see ``Corgi.publish``."""

    key: Key
    headers: Headers | None
    partition: int | None
    priority: int | None


class SubmitOptions(RequestOptions, total=False):
    """The options of a submitted job; see ``Corgi.publish``."""

    timeout: Duration | None
    expires: Expiry | None
    delay: Duration | None
    deliver_at: Time | None
    dedup_id: str | None
    dedup_for: Duration | None
    timer_id: str | None
    replace: bool
    unique: str | None
    debounce: Duration | None
    debounce_max: Duration | None
    name: str | None


class OutboxJobOptions(RequestOptions, total=False):
    """The options of a job that is submitted through an outbox; see ``Corgi.publish``."""

    expires: Expiry | None
    delay: Duration | None
    deliver_at: Time | None
    name: str | None
