"""The HTTP API. Each request only writes to the database, so it also works while the cluster is down."""

from contextlib import asynccontextmanager
from typing import Annotated

import sqlalchemy as sa
from database import Booking, Event, outbox, sessions
from fastapi import Body, FastAPI, Header, HTTPException
from flows import Trip, book, cancel
from sqlalchemy.orm import Session

Flag = Annotated[bool, Body(embed=True)]
Text = Annotated[str, Body(embed=True)]


@asynccontextmanager
async def lifespan(_: FastAPI):
    with outbox:
        yield


api = FastAPI(lifespan=lifespan)


@api.post("/trips", status_code=202)
def request_trip(trip: Trip) -> None:
    if trip.departure.tzinfo is None:
        raise HTTPException(422, "the departure needs a time zone")
    with sessions.begin() as session:
        if session.get(Booking, trip.id) is None:  # otherwise the client has repeated its request
            session.add(Booking(id=trip.id, flight=trip.flight))
            book.sync.submit_in(session, trip, name=trip.id)


@api.get("/trips/{trip_id}")
def show_trip(trip_id: str) -> dict:
    with sessions() as session:
        booking = booking_of(session, trip_id)
        history = session.scalars(sa.select(Event.text).filter_by(booking_id=trip_id).order_by(Event.id))
        return {"state": booking.state, "flight": booking.flight, "history": history.all()}


@api.post("/trips/{trip_id}/approval", status_code=202)
def approve_trip(trip_id: str, approved: Flag) -> None:
    with sessions.begin() as session:
        check_open(session, trip_id)
        book.sync.named(trip_id).send_in(session, "approval", approved, dedup_id="approval")


@api.post("/trips/{trip_id}/changes", status_code=202)
def change_flight(trip_id: str, flight: Text, idempotency_key: Annotated[str, Header()]) -> None:
    with sessions.begin() as session:
        check_open(session, trip_id)
        book.sync.named(trip_id).send_in(session, "changes", flight, dedup_id=idempotency_key)


@api.delete("/trips/{trip_id}", status_code=202)
def cancel_trip(trip_id: str) -> None:
    with sessions.begin() as session:
        check_open(session, trip_id)
        cancel.sync.submit_in(session, trip_id)


@api.post("/webhooks/hotel", status_code=202)
def hotel_answered(event_id: Text, reference: Text, confirmed: Flag) -> None:
    with sessions.begin() as session:
        book.sync.named(reference).send_in(session, "hotel", confirmed, dedup_id=event_id)


def booking_of(session: Session, trip_id: str) -> Booking:
    if (booking := session.get(Booking, trip_id)) is None:
        raise HTTPException(404, f"there is no trip {trip_id}")
    return booking


def check_open(session: Session, trip_id: str) -> None:
    if (state := booking_of(session, trip_id).state) in ("cancelled", "departed"):
        raise HTTPException(409, f"the trip {trip_id} is {state}")
