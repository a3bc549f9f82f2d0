"""Importing the backend for Django before the settings exist, as tools for documentation do."""

import subprocess
import sys

import django
import pytest

pytestmark = pytest.mark.long
PROGRAM = """
import sys
from corgi.contrib.django import CorgiBackend
from django.conf import settings
settings.configure(INSTALLED_APPS=sys.argv[1:])
CorgiBackend("default", {})
"""


@pytest.mark.parametrize("apps", [[], ["django_tasks"]])
def test_backend_that_is_imported_early_refuses_only_another_framework(apps):
    done = subprocess.run([sys.executable, "-c", PROGRAM, *apps], capture_output=True, text=True, check=False)
    is_refused = bool(apps) and django.VERSION >= (6,)  # earlier, django_tasks is the only framework
    assert (done.returncode, "before Django's settings were configured" in done.stderr) == (is_refused, is_refused)
