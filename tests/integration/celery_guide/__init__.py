"""What Celery's user guide promises, page by page: the same small program and the same assertions on tq and on Redis.

``make celery-guide`` runs all of it on both; ``make test-slow`` runs the tests marked ``short`` on tq.
``docs/celery-reference.md`` lists the differences. The tasks sleep because real workers run them.
"""
