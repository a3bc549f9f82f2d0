"""Situations whose outcomes must be the same on Corgi and on Redis. Prints one line for each."""

import datetime as dt
import time
import uuid
from decimal import Decimal
from zoneinfo import ZoneInfo

import dramatiq
from celery import chord, group
from celery.result import GroupResult
from office import act, app, errback, late, progress, single, spread, step


def get(result):
    return result.get(timeout=8)


def revoked(signature, after=0.0, **options):
    result = signature.delay()
    time.sleep(after)
    result.revoke(**options)
    return get(result)


def revoked_member():
    member = step.s(1).set(countdown=1, task_id=str(uuid.uuid4()))
    result = chord([member, step.s(2)], step.s()).delay()
    app.control.revoke(member.id)
    return get(result)


def reused_id(forget):
    first = step.delay(1)
    get(first)
    if forget:
        first.forget()
    step.apply_async((2,), task_id=first.id)
    time.sleep(1)
    return get(app.AsyncResult(first.id))


def restored_group():
    result = group(step.s(n) for n in range(3)).delay()
    result.save()
    values = get(GroupResult.restore(result.id, app=app))
    result.delete()
    return values, GroupResult.restore(result.id, app=app)


def updates():
    seen = []
    progress.delay().get(timeout=8, on_message=lambda meta: seen.append(meta["result"]))
    return seen


def same_chord_twice():
    canvas = chord([step.s(1), step.s(2)], step.s())
    return get(canvas.delay()), get(canvas.delay())


def result_of(message):
    return message.get_result(block=True, timeout=8000)


def resent():
    message = act.send(1)
    result_of(message)
    act.broker.enqueue(message.copy(args=(2,)))
    time.sleep(1)
    return result_of(message)


VALUES = [Decimal("1.10"), uuid.UUID(int=1), dt.datetime(2030, 1, 1, tzinfo=dt.UTC), b"\xff", 2**70, {1: "é"}]
CORNERS = {
    "types": lambda: get(step.delay(VALUES)),
    "nested": lambda: get(chord([step.s(1) | step.s(), chord([late.s(2), step.s(3)], step.s())], step.s()).delay()),
    "replace": lambda: get(chord([spread.s(2), spread.s(0), spread.s(1)], step.s()).delay()),
    "empty chord": lambda: get(chord([], step.s()).delay()),
    "failed member": lambda: get(chord([step.s(failures=9), step.s()], step.s().on_error(errback.s())).delay()),
    "failed chain in chord": lambda: get(chord([step.s(failures=9) | step.s(), step.s()], step.s()).delay()),
    "ignored member": lambda: get(chord([step.s(1).set(ignore_result=True), step.s(2)], step.s()).delay()),
    "expired member": lambda: get(chord([step.s(1).set(countdown=1, expires=0.5), step.s(2)], step.s()).delay()),
    "revoked member": revoked_member,
    "same chord twice": same_chord_twice,
    "chunks": lambda: get(step.chunks([(n,) for n in range(5)], 2).group().skew(0, 1, 0.2).delay()),
    "revoked eta": lambda: revoked(step.s().set(countdown=60)),
    "terminated": lambda: revoked(late.s(seconds=5), 1, terminate=True),
    "soft limit": lambda: get(late.apply_async(kwargs={"seconds": 5}, soft_time_limit=0.5)),
    "eta in a zone": lambda: get(step.apply_async((1,), eta=dt.datetime.now(ZoneInfo("America/Lima")))),
    "past eta": lambda: get(step.apply_async((1,), countdown=-(10**10))),
    "far eta": lambda: step.apply_async((1,), countdown=86400 * 800).state,
    "far expiry": lambda: get(step.apply_async((1,), expires=86400 * 8000)),
    "headers": lambda: get(step.apply_async((1,), headers={"tenant": None, "ids": [1], "": "x"})),
    "long id": lambda: get(step.apply_async((1,), task_id=f"order/é {uuid.uuid4()}" * 20)),
    "uuid as id": lambda: get(step.apply_async((1,), task_id=uuid.uuid4())),
    "compressed": lambda: get(step.apply_async((1,), compression="zlib")),
    "reused id": lambda: reused_id(False),
    "forgotten id": lambda: reused_id(True),
    "restored group": restored_group,
    "updates": updates,
    "singleton": lambda: len({single.delay(1, seconds=1).id for _ in range(3)}),
    "pipeline": lambda: result_of((act.message(1) | act.message()).run()),
    "group": lambda: list(dramatiq.group(act.message(n) for n in (0, None, "")).run().get_results(block=True)),
    "failed actor": lambda: result_of(act.send("fail")),
    "too old": lambda: result_of(act.send_with_options(delay=500, max_age=100)),
    "timedelta": lambda: result_of(act.send_with_options(args=(1,), delay=dt.timedelta(seconds=0.3))),
    "negative delay": lambda: result_of(act.send_with_options(args=(1,), delay=-5000.5)),
    "far delay": lambda: act.send_with_options(delay=86_400_000 * 800).args,
    "resent": resent,
}

for name, corner in CORNERS.items():
    try:
        print(f"{name}: {corner()!r}", flush=True)
    except Exception as error:  # noqa: BLE001 - it is the outcome
        print(f"{name}: raises {type(error).__name__} {str(error)[:60]}", flush=True)
