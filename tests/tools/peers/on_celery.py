import os

from celery import Celery

from tests.tools.peers import mark

app = Celery("peers", broker=os.environ["PEERS_BROKER"])
app.conf.task_ignore_result = True
app.conf.broker_transport_options = {"confirm_publish": True}  # RabbitMQ confirms only on request.


@app.task(acks_late=True)
def ran(document: mark.Document) -> None:
    mark.run_task(document)


submit = ran.delay
