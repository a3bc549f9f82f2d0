"""How many seeds the tests simulate: few in a normal test run, many under `make campaign`."""

import os

import pytest

CAMPAIGN = os.environ.get("CAMPAIGN") == "1"
in_campaigns = pytest.mark.skipif(not CAMPAIGN, reason="simulates for long: make campaign")
