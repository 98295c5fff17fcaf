"""The page "Routing Tasks"."""

import os
import re

from celery import Celery
from kombu import Exchange, Queue, binding
from kombu.common import Broadcast

app = Celery("routing", broker=os.environ["GUIDE_URL"], backend=os.environ["GUIDE_URL"])
media = Exchange("media", type="direct")


def route_task(name, args, kwargs, options, task=None, **kw):
    if name == "video.compress":
        return {"queue": "video", "routing_key": "video.compress"}
    return None


app.conf.update(
    broker_connection_retry_on_startup=True,
    task_queues=(
        Queue("routed", routing_key="task.#"),
        Queue("feed_tasks", routing_key="feed.#"),
        Queue("video", routing_key="video.*"),
        Queue("images", [binding(media, routing_key="media.image"), binding(media, routing_key="media.photo")]),
        Broadcast("broadcast_tasks"),
    ),
    task_default_queue="routed",
    task_default_exchange="routed",
    task_default_exchange_type="topic",
    task_default_routing_key="task.default",
    task_routes=(
        route_task,
        [
            ("feed.*", {"queue": "feed_tasks", "routing_key": "feed.import"}),
            (
                re.compile(r"(photo|image)\..*"),
                {"exchange": "media", "exchange_type": "direct", "routing_key": "media.photo"},
            ),
            ("reload.cache", {"queue": "broadcast_tasks", "exchange": "broadcast_tasks"}),
        ],
    ),
)


def where(self):
    return self.request.delivery_info["routing_key"]


for name in ("plain", "feed.import", "video.compress", "photo.resize"):
    app.task(where, name=name, bind=True)


@app.task(name="reload.cache", ignore_result=True, bind=True)
def reload_cache(self, number):
    print(f"cache {number} reloaded by {self.request.hostname}")
