"""tq under Celery: its worker, its calls and its tasks stay, and tq is the broker, and keeps the results.

    broker_url = "tq://broker1:7379,broker2:7379"
    result_backend = "tq://broker1:7379,broker2:7379"

Requires Celery 5.5 or a later 5.x. Nothing here is imported by users: Celery finds it by the ``tq``
of the URL. (Not to be taken for ``tq.contrib.celery``, which has the shape of Celery's calls for tasks that
tq's own worker runs, and needs no Celery.)
"""
