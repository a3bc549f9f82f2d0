"""The agency's tests, through its HTTP API and on Corgi's test clock: pytest examples/travel"""

from datetime import timedelta
from pathlib import Path

import database
import pytest
import suppliers
from fastapi.testclient import TestClient
from flows import app
from web import api


class Agency:
    def __init__(self, http, broker):
        self.http = http
        self.broker = broker

    def post(self, path, headers=None, **body):
        assert self.http.post(path, json=body, headers=headers).status_code == 202

    def request(self, trip, **details):
        departure = (self.broker.now() + timedelta(days=30)).isoformat()
        usual = {"flight": "SK1", "hotel": "Bristol", "card": "visa", "cents": 500, "departure": departure}
        self.post("/trips", id=trip, **usual | details)

    def hotel_answers(self, trip, *, confirmed=True):
        self.post("/webhooks/hotel", event_id=f"event-{trip}", reference=f"room-{trip}", confirmed=confirmed)

    def change(self, trip, flight):
        self.post(f"/trips/{trip}/changes", {"Idempotency-Key": flight}, flight=flight)

    def wait(self, duration):
        self.broker.advance_sync(app, duration)

    def story(self, trip):
        shown = self.http.get(f"/trips/{trip}").json()
        return shown["state"], shown["history"]


def held(trip):
    return [order.item for order in suppliers.orders() if order.trip == trip and order.is_active]


@pytest.fixture
def agency(corgi_embedded):
    database.Base.metadata.create_all(database.engine)
    with TestClient(api) as http:
        yield Agency(http, corgi_embedded)
    database.engine.dispose()
    for path in database.engine.url.database, suppliers.PATH:
        Path(path).unlink(missing_ok=True)


def test_month_from_request_to_departure(agency):
    for _ in range(2):  # clients and webhooks repeat themselves
        agency.request("oslo", cents=200_000)
    agency.wait("23h")
    assert held("oslo") == ["request"]
    agency.wait("2h")
    assert held("oslo") == ["request", "reminder"]

    agency.post("/trips/oslo/approval", approved=True)
    agency.wait("1d")
    for _ in range(2):
        agency.hotel_answers("oslo")
    agency.wait("10d")
    assert agency.story("oslo") == ("confirmed", ["confirmed"])

    for flight in "SK2", "SK2", "full SK3", "SK4":
        agency.change("oslo", flight)
    agency.wait("19d")
    history = ["confirmed", "changed to SK2", "seat refused: full SK3", "changed to SK4", "departed"]
    assert agency.story("oslo") == ("departed", history)
    assert held("oslo") == ["request", "reminder", "Bristol", "visa 200000", "SK4"]
    assert agency.http.delete("/trips/oslo").status_code == 409
    assert database.outbox.status().unsent == 0


def test_cancellation_releases_and_refunds(agency):
    agency.request("rome")
    agency.request("bern")
    agency.http.delete("/trips/bern")  # perhaps before its flow begins
    agency.wait("1h")
    agency.hotel_answers("rome")
    agency.change("rome", "SK2")
    agency.wait("20d")
    assert held("rome") == ["Bristol", "visa 500", "SK2"]

    agency.http.delete("/trips/rome")
    agency.wait("11d")
    assert agency.story("rome") == ("cancelled", ["confirmed", "changed to SK2"])
    assert agency.story("bern") == ("cancelled", [])
    assert held("rome") == held("bern") == []


def test_refusals_and_silence_undo_the_booking(agency):
    agency.request("declined", card="expired")
    agency.request("overbooked")
    agency.request("unanswered")
    agency.request("unapproved", cents=200_000)
    agency.wait("1h")
    agency.hotel_answers("declined")
    agency.hotel_answers("overbooked", confirmed=False)
    agency.wait("4d")
    assert agency.story("declined") == ("cancelled", ["payment refused: expired 500"])
    assert agency.story("overbooked") == ("cancelled", ["the hotel has no room"])
    assert agency.story("unanswered") == ("cancelled", ["the hotel did not answer"])
    assert agency.story("unapproved") == ("cancelled", ["not approved"])
    assert [order.kind for order in suppliers.orders() if order.is_active] == ["mail", "mail"]
