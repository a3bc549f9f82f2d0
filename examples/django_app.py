"""Django tasks on Corgi, as a project in one file.

Start `corgi dev`. In this folder, run `python django_app.py corgi_worker`, and then `python django_app.py`.
"""

import sys
import time

import django
from django.conf import settings
from django.core.management import execute_from_command_line

if not settings.configured:
    settings.configure(
        INSTALLED_APPS=["corgi.contrib.django"],
        # Without a URL, the cluster in CORGI_CLUSTER, or that of corgi dev. With a database, add the stored outbox.
        TASKS={"default": {"BACKEND": "corgi.contrib.django.CorgiBackend"}},
    )
    django.setup()

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task


@task(priority=10)
def divide(a: int, b: int) -> float:
    return a / b


def main() -> None:
    result = divide.enqueue(6, 3)
    for _ in range(600):
        result.refresh()
        if result.is_finished:
            break
        time.sleep(0.1)
    print(result.return_value)


if __name__ == "__main__":
    import django_app  # a worker imports a task by its module's name, which must not be __main__

    execute_from_command_line() if sys.argv[1:] else django_app.main()
