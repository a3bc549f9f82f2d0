"""Django settings of the newsletter service."""

import os

URL = os.environ["NEWS_BROKER"]
SECRET_KEY = "trial"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "news"
INSTALLED_APPS = ["django_celery_beat", "django_dramatiq"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "news.db",
        "OPTIONS": {
            "timeout": 30,
            "transaction_mode": "IMMEDIATE",
            "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF",
        },
    }
}

CELERY_BROKER_URL = CELERY_RESULT_BACKEND = URL.replace(",", ";corgi://")
CELERY_WORKER_MAX_TASKS_PER_CHILD = 10
CELERY_WORKER_SOFT_SHUTDOWN_TIMEOUT = float(os.environ.get("NEWS_SOFT_SHUTDOWN", "0"))
CELERY_BEAT_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"
CELERY_BEAT_SCHEDULE = {"digest": {"task": "news.digest", "schedule": 2}}

DRAMATIQ_AUTODISCOVER_MODULES = []
DRAMATIQ_BROKER = {
    "BROKER": "corgi.contrib.dramatiq.CorgiBroker",
    "OPTIONS": {"url": URL, "session_timeout": "10s"},
    "MIDDLEWARE": [
        "dramatiq.middleware.AgeLimit",
        "dramatiq.middleware.TimeLimit",
        "dramatiq.middleware.Callbacks",
        "dramatiq.middleware.Pipelines",
        "dramatiq.middleware.Retries",
        "django_dramatiq.middleware.DbConnectionsMiddleware",
        "django_dramatiq.middleware.AdminMiddleware",
    ],
}
DRAMATIQ_RESULT_BACKEND = {"BACKEND": "corgi.contrib.dramatiq.CorgiBackend", "BACKEND_OPTIONS": {"url": URL}}
