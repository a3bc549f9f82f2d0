"""An application without tasks, for `celery -A corgi.contrib.celery.cli -b corgi://... COMMAND`."""

from celery import Celery

app = Celery()
