"""A Celery broker transport and result backend for tq. Celery's workers, calls and tasks stay unchanged.

    broker_url = "tq://broker1:7379,broker2:7379"
    result_backend = "tq://broker1:7379,broker2:7379"

Requires Celery 5.5 or a later 5.x. Users import nothing from here, because Celery finds it by the URL's scheme.
``tq.contrib.celery`` is different: it emulates Celery's API on tq's own worker, and does not need Celery.

To read the code, start with ``transport.py``.
"""
