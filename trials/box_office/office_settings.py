"""The box office's settings. Only the URLs differ between Corgi and Redis."""

import os

FOLDER, NODES, REDIS = os.environ["OFFICE_FOLDER"], os.environ["OFFICE_NODES"], os.environ["OFFICE_REDIS"]
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF, TIME_ZONE = "trial", ["127.0.0.1"], "office", "Europe/Lisbon"
INSTALLED_APPS = ["django_dramatiq", "django_celery_results", "corgi.contrib.django"]
INSTALLED_APPS += ["corgi.contrib.django.stored_outbox"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{FOLDER}/db.sqlite3",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 30},
    }
}
URL = f"corgi://{NODES}"
TASKS = {"default": {"BACKEND": "corgi.contrib.django.CorgiBackend", "OPTIONS": {"URL": URL, "STORED_OUTBOX": True}}}
CELERY_BROKER_URL = ";".join(f"corgi://{node}/office" for node in NODES.split(","))
BROKER, RESULTS = "corgi.contrib.dramatiq.CorgiBroker", "corgi.contrib.dramatiq.CorgiBackend"
if os.environ["OFFICE_BROKER"] == "redis":
    CELERY_BROKER_URL = URL = REDIS
    BROKER, RESULTS = "dramatiq.brokers.redis.RedisBroker", "dramatiq.results.backends.redis.RedisBackend"
CELERY_RESULT_BACKEND = os.environ.get("OFFICE_RESULTS", CELERY_BROKER_URL)
CELERY_TIMEZONE = TIME_ZONE
MIDDLEWARE_NAMES = ("AgeLimit", "TimeLimit", "Callbacks", "Pipelines", "Retries")
DRAMATIQ_BROKER = {
    "BROKER": BROKER,
    "OPTIONS": {"url": URL},
    "MIDDLEWARE": [f"dramatiq.middleware.{name}" for name in MIDDLEWARE_NAMES]
    + ["django_dramatiq.middleware.DbConnectionsMiddleware", "django_dramatiq.middleware.AdminMiddleware"],
}
DRAMATIQ_RESULT_BACKEND = {"BACKEND": RESULTS, "BACKEND_OPTIONS": {"url": URL}}
