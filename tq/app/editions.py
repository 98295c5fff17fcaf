"""Editions: the sets of defaults that ``App(edition=...)`` selects.

Only this module knows the years. Other code reads one field of an ``Edition``, and never compares editions.

A released edition never changes. An app can switch editions with tasks in flight, and workers of two editions can
share a queue, so every field follows these rules:

- It sets an option that every edition has, or rejects a mistake whose correction works in every edition.
- It changes no task type, key, step identity or stored format. The broker never learns the edition.
- A step history keeps the rules with which it began.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, Literal

import attrs

from tq.errors import InvalidRequest


@attrs.frozen(kw_only=True)
class Edition:
    """The values of omitted options, and the mistakes that are errors instead of warnings.

    An option whose value is None is off, and tq warns where that can do harm.
    """

    runtime: Literal["trio", "asyncio"] = "trio"
    publish_options: bool = False
    store_defaults: bool | None = None
    tag_unions: bool | None = None
    wait_for_cleanup: bool | None = None
    enqueue_on_commit: bool | None = None
    submit_on_commit: bool = False

    compensation_attempts: int | None = None
    """The attempts of a compensation that has no retry policy. None leaves them to the queue and the broker."""
    runs_middleware_before_commit: bool = False
    """Whether Django's ``enqueue`` and ``on_commit`` run ``before_submit`` at the call, instead of after the commit."""
    finds_query_tenant: bool = False
    """Whether a coroutine's submission waits for the thread of Django's queries, to give middleware its tenant."""
    tests_run_client_middleware: bool = False
    """Whether test brokers run client middleware in full, instead of applying only its headers."""
    dev_relays_outbox: bool = False
    """Whether ``tq dev`` runs the relay of a Django project that has ``TQ_OUTBOX``."""
    resumes_returned_workflows: bool = False
    """Whether a plain task's next attempt completes a partly submitted workflow, instead of submitting a new one."""

    rejects_plain_histories: bool = False
    """Whether a task fails at its first step or wait unless it is an ``@app.durable_task``."""
    rejects_never_due: bool = False
    """Whether a submission is rejected if a time limit ends before the task may start."""
    rejects_implicit_utc: bool = False
    """Whether a Django project's schedule needs ``tz`` if ``TIME_ZONE`` is not UTC."""
    rejects_real_broker_in_tests: bool = False
    """Whether a Django test's submission is rejected if it would reach a real broker."""


EDITIONS: Final[Mapping[int, Edition]] = MappingProxyType(
    {
        2026: Edition(),
        2027: Edition(
            runtime="asyncio",
            publish_options=True,
            store_defaults=True,
            tag_unions=True,
            wait_for_cleanup=True,
            enqueue_on_commit=True,
            submit_on_commit=True,
            compensation_attempts=25,  # An immediate compensation must outlast the outage that failed its task.
            runs_middleware_before_commit=True,
            finds_query_tenant=True,
            tests_run_client_middleware=True,
            dev_relays_outbox=True,
            resumes_returned_workflows=True,
            rejects_plain_histories=True,
            rejects_never_due=True,
            rejects_implicit_utc=True,
            rejects_real_broker_in_tests=True,
        ),
    }
)
FIRST: Final = min(EDITIONS)
LATEST: Final = max(EDITIONS)
ADVICE: Final = (
    f'give a new project `edition={LATEST}`. For an existing one, follow the manual\'s page "Editions", or set '
    f"`edition={FIRST}` to keep its defaults"
)


def get_edition(year: int | None) -> Edition:
    """Return the edition of a year, or the first one for None. Raises ``InvalidRequest``."""
    if year is None:
        return EDITIONS[FIRST]
    if type(year) is not int or year not in EDITIONS:
        years = " or ".join(map(str, EDITIONS))
        is_later = type(year) is int and year > LATEST
        remedy = ". A later edition needs a newer version of tq" if is_later else ""
        raise InvalidRequest.of("edition", year, f"must be the integer {years}{remedy}")
    return EDITIONS[year]
