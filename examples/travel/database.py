"""The agency's tables, and the writes of its flows."""

import os

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from corgi.contrib.sqlalchemy import StoredOutbox, stored_outbox_table


class Base(DeclarativeBase):
    pass


class Booking(Base):
    __tablename__ = "bookings"

    id: Mapped[str] = mapped_column(primary_key=True)
    flight: Mapped[str]
    state: Mapped[str] = mapped_column(default="requested")  # then pending, confirmed, and departed or cancelled


class Event(Base):
    """A line of a booking's history."""

    __tablename__ = "events"

    id: Mapped[int] = mapped_column(primary_key=True)
    booking_id: Mapped[str] = mapped_column(sa.ForeignKey(Booking.id), index=True)
    text: Mapped[str]


engine = sa.create_engine(os.environ.get("DATABASE_URL", "sqlite:///travel.sqlite"), pool_pre_ping=True)
sessions = sessionmaker(engine)
outbox = StoredOutbox(engine, stored_outbox_table(Base.metadata), producer="travel", relay=False)


def record(session: Session, booking_id: str, text: str, changes: dict[str, str]) -> None:
    """Change a booking, and add a line to its history. A repetition would add another, so use ``job.transaction``."""
    booking = session.get_one(Booking, booking_id)
    for column, value in changes.items():
        setattr(booking, column, value)
    session.add(Event(booking_id=booking_id, text=text))


def begin(booking_id: str) -> None:
    _move(booking_id, "pending", Booking.state == "requested")


def close(booking_id: str) -> None:
    _move(booking_id, "cancelled", sa.true())


def close_if_not_begun(booking_id: str) -> None:
    _move(booking_id, "cancelled", Booking.state == "requested")


def _move(booking_id: str, state: str, condition: sa.ColumnElement[bool]) -> None:
    with sessions.begin() as session:
        session.execute(sa.update(Booking).where(Booking.id == booking_id, condition).values(state=state))


if __name__ == "__main__":
    Base.metadata.create_all(engine)
