"""These tests use apps, and so share the fixtures of the app's tests."""

from tests.unit.app.conftest import app, restricted_keys, worker  # noqa: F401 - fixtures
