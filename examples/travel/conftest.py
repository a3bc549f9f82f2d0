"""Temporary databases. The modules read their locations when they are imported."""

import os
import tempfile

FOLDER = tempfile.TemporaryDirectory()
os.environ["DATABASE_URL"] = f"sqlite:///{FOLDER.name}/travel.sqlite"
os.environ["SUPPLIERS_FILE"] = f"{FOLDER.name}/suppliers.sqlite"


def pytest_unconfigure():
    FOLDER.cleanup()
