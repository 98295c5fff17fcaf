from tests.tools.peers.on_celery import app, submit

__all__ = ["app", "submit"]

app.conf.task_default_queue_type = "quorum"
app.conf.broker_native_delayed_delivery_queue_type = "classic"  # The benchmark delays no task.
