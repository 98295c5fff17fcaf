"""Sentry and OpenTelemetry with real workers."""
