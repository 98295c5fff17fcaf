"""Applies the environment variables that an app's module sets while it is imported, as ``load_dotenv()`` does.

The API key and the CA file need no handling, because the worker reads their variables only after the import.
"""

from __future__ import annotations

from collections.abc import Mapping

from tq.worker.logger import get_log


def choose_default_brokers(chosen: str, before: Mapping[str, str], after: Mapping[str, str]) -> str:
    """Return the brokers for an app without its own. ``chosen`` is the choice from before the import."""
    brokers = after.get("TQ_BROKERS")
    if not brokers or brokers == before.get("TQ_BROKERS"):
        return chosen
    if not before.get("TQ_BROKERS"):
        return brokers
    # The values are not logged, because an address can contain an API key.
    get_log().warning(
        "the app's module changed TQ_BROKERS, but the worker keeps the value with which it was started",
        hint="other programs that import the module may use another cluster. Set the variable in only one place, or "
        "pass `--brokers`.",
    )
    return chosen


def warn_if_metrics_were_set(before: Mapping[str, str], after: Mapping[str, str]) -> None:
    if after.get("TQ_WORKER_METRICS") not in (None, "", before.get("TQ_WORKER_METRICS")):
        get_log().warning(
            "the app's module set TQ_WORKER_METRICS, but the worker needs that address before it imports the module",
            hint="set the variable in the worker's environment, or pass `--metrics`.",
        )
