"""Celery, Django and FastAPI on real brokers."""
