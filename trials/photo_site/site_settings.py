"""The site's Django settings. The cluster and the password file are in the profile that CORGI_PROFILE names."""

import os

SECRET_KEY = "trial"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "photos"
INSTALLED_APPS = ["django_celery_results", "django_tasks", "corgi.contrib.django"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ["SITE_FOLDER"] + "/site.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 30, "init_command": "PRAGMA journal_mode=WAL"},
    }
}
CELERY_BROKER_URL = os.environ["SITE_BROKER"]
CELERY_RESULT_BACKEND = os.environ["SITE_RESULTS"]
CELERY_TASK_ACKS_LATE = os.environ["SITE_ACKS"] == "late"
CELERY_WORKER_SEND_TASK_EVENTS = True
CELERY_TASK_SEND_SENT_EVENT = True
CELERY_WORKER_MAX_TASKS_PER_CHILD = 40
CELERY_BEAT_SCHEDULE = {"sweep": {"task": "photos.sweep", "schedule": 2}}
ON_CORGI = CELERY_BROKER_URL.startswith("corgi")
CELERY_TASK_DEFAULT_PRIORITY = 9 if ON_CORGI else None
IMMEDIATE = "django_tasks.backends.immediate.ImmediateBackend"
TASKS = {"default": {"BACKEND": "corgi.contrib.django.CorgiBackend" if ON_CORGI else IMMEDIATE}}
