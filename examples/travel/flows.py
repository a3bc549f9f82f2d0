"""The life of a booking, from the request to the departure."""

from dataclasses import dataclass
from datetime import datetime

import database
from database import record, sessions
from suppliers import Refused, airline, hotel, mail, payments

import corgi

APPROVAL_FROM_CENTS = 100_000

app = corgi.App("travel", outbox=database.outbox, concurrency=10)


@dataclass
class Trip:
    id: str
    flight: str
    hotel: str
    card: str
    cents: int
    departure: datetime


@app.job(partitions=3)
async def book(trip: Trip, job: corgi.Context) -> None:
    async def order(name, supplier, item):
        return await saga.step(name, supplier.order, job.idempotency_key(name), trip.id, item, undo=supplier.cancel)

    async def note(name, text, **changes):
        await job.transaction(name, sessions, record, trip.id, text, changes)

    try:
        async with job.saga() as saga:  # open until the departure, so a cancellation releases and refunds everything
            await saga.step("booking", database.begin, trip.id, undo=database.close)
            if trip.cents >= APPROVAL_FROM_CENTS and not await is_approved(trip, job):
                raise Refused("not approved")
            await order("seat", airline, trip.flight)
            await job.add_name(await order("room", hotel, trip.hotel))  # the webhook knows only this reference
            if not await job.wait_for("hotel", bool, timeout="2d"):
                raise Refused("the hotel has no room")
            await order("payment", payments, f"{trip.card} {trip.cents}")
            await note("confirm", "confirmed", state="confirmed")

            seat, flight, number = "seat", trip.flight, 0
            async for wanted in job.receive("changes", str, until=trip.departure):
                number += 1
                try:
                    await order(f"seat {number}", airline, wanted)
                except Refused as refusal:
                    await note(f"change {number}", str(refusal))
                    continue
                await job.step(f"release {seat}", airline.cancel, job.idempotency_key(seat), trip.id, flight)
                seat, flight = f"seat {number}", wanted
                await note(f"change {number}", f"changed to {flight}", flight=flight)
            await note("depart", "departed", state="departed")
    except Refused as refusal:
        await note("refuse", str(refusal))
    except corgi.WaitTimeoutError:
        await note("give up", "the hotel did not answer")


async def is_approved(trip: Trip, job: corgi.Context) -> bool:
    for letter, patience in ("request", "1d"), ("reminder", "2d"):
        await job.step(letter, mail.order, job.idempotency_key(letter), trip.id, letter)
        async for answer in job.receive("approval", bool, timeout=patience):
            return answer
    return False


@app.job()
async def cancel(trip_id: str, job: corgi.Context) -> None:
    await book.named(trip_id).cancel()
    await job.step("close", database.close_if_not_begun, trip_id)  # such a flow has no saga to undo
