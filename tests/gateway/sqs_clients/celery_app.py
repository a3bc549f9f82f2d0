"""A Celery application on the unmodified SQS transport. Each task appends a line to the file JOURNAL."""

import os
from pathlib import Path

from celery import Celery

login = f"{os.environ['AWS_ACCESS_KEY_ID']}:{os.environ['AWS_SECRET_ACCESS_KEY']}"
app = Celery(broker=os.environ["AWS_ENDPOINT_URL_SQS"].replace("http://", f"sqs://{login}@"))
app.conf.broker_transport_options = {"region": "us-east-1", "is_secure": False, "wait_time_seconds": 1}
app.conf.task_acks_late = True


@app.task(bind=True, name="note")
def note(task, text: str) -> None:
    if text == "retried" and not task.request.retries:
        raise task.retry(countdown=0)
    with Path(os.environ["JOURNAL"]).open("a") as journal:
        journal.write(f"{text}\n")


if __name__ == "__main__":
    for word in ("first", "retried"):
        note.delay(word)
    note.apply_async(["later"], countdown=1)
