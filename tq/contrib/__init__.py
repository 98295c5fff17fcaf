"""Integrations with Celery, Django, FastAPI, OpenTelemetry and other libraries. Each lists what it requires."""
