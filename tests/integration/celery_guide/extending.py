"""The page "Extensions and Bootsteps"."""

import os

from celery import Celery, bootsteps
from click import Option
from kombu import Consumer, Exchange, Queue

app = Celery("extending", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
app.conf.update(broker_connection_retry_on_startup=True, task_default_queue="extending")
custom = Queue("custom", Exchange("custom"), "routing_key")
raw = Queue("raw", Exchange("raw"), "raw")


class Consumes(bootsteps.ConsumerStep):
    def get_consumers(self, channel):
        return [
            Consumer(channel, queues=[custom], callbacks=[self.handle], accept=["json"]),
            Consumer(channel, queues=[raw], on_message=self.take),
        ]

    def handle(self, body, message):
        print(f"Received message: {body!r}")
        message.ack()

    def take(self, message):
        print(f"Received raw: {message.decode()!r}")
        message.ack()


class Info(bootsteps.StartStopStep):
    requires = {"celery.worker.components:Timer"}

    def __init__(self, worker, enable_my_option=False, **options):
        super().__init__(worker, **options)
        self.option = enable_my_option

    def start(self, worker):
        print(f"my option is {self.option}")
        worker.timer.call_after(0.1, print, ("the timer works",))


app.steps["consumer"].add(Consumes)
app.steps["worker"].add(Info)
app.user_options["worker"].add(Option(("--enable-my-option",), is_flag=True))


def send(who, to, producer=None):
    with app.producer_or_acquire(producer) as producer:
        producer.publish(
            {"hello": who},
            serializer="json",
            exchange=to.exchange,
            routing_key=to.routing_key,
            declare=[to],
            retry=True,
        )


@app.task
def add(x, y):
    return x + y
