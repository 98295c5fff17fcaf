"""The page "Security": only signed messages."""

import os

from celery import Celery

FOLDER = os.environ["GUIDE_FOLDER"]

app = Celery("signing", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(
    broker_connection_retry_on_startup=True,
    task_default_queue="signing",
    security_key=f"{FOLDER}/worker.key",
    security_certificate=f"{FOLDER}/worker.pem",
    security_cert_store=f"{FOLDER}/*.pem",
    security_digest="sha256",
    task_serializer="auth",
    event_serializer="auth",
    result_serializer="json",
    accept_content=["auth"],
    result_accept_content=["json"],
)
app.setup_security()


@app.task(name="signing.add")
def add(x, y):
    return x + y


if __name__ == "__main__":
    print("the sum is", add.delay(2, 2).get(timeout=30))
