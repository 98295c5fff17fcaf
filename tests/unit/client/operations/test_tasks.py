"""Cancelling a task by its unique key."""

from __future__ import annotations
