"""Tests the behaviour in Celery's user guide, page by page, with the same apps and assertions on tq and on Redis.

``make celery-guide`` runs all tests on both. ``make test-slow`` runs the tests marked ``short`` on tq.
``docs/integrations/celery.md`` lists the differences. The tasks sleep because real workers run them.
"""
