"""An app that declares every option, with three task types for each entry point. A real worker imports it."""

from tq import App, Retry

ENTRY_POINTS = ("app", "client", "cli", "http", "grpc", "schedule", "outbox")
KEYS = ("unique", "order_key", "fair_key", "concurrency_key", "rate_key", "owner")
FORMS = ("fixed", "computed", "delayed-undo")


def declared_options(app, name, form):
    """Return a value for each option. Every key is the type's name, which is also the argument of its one call."""
    is_fixed = form != "computed"
    options = {
        "queue": "billing",
        "priority": 7,
        "retry": Retry(max_attempts=2),
        "timeout": 200,
        "deadline": 900,
        "expires_in": 800,
        "result_ttl": 700,
        "undo_after": 600,
        "delay": 0.01,
        "headers": {"team": "billing"},
        "concurrency": 3,
        "rate": "9/s",
        "limits": [app.limit("api", rate="1000/s")],
        "tags": [name] if is_fixed else lambda tenant: [tenant],
        **dict.fromkeys(KEYS, name if is_fixed else lambda tenant: tenant),
    }
    return {option: value for option, value in options.items() if option not in find_omitted(form)}


def find_omitted(form):
    """Return the option that a form lacks, because no task can have both."""
    return {"order_key" if form == "delayed-undo" else "undo_after"}


def bill(tenant: str) -> None: ...


app = App()
for entry in ENTRY_POINTS:
    for form in FORMS:
        name = f"{entry}.{form}"
        executor = "process" if entry == "http" else None
        app.task(name=name, executor=executor, **declared_options(app, name, form))(bill)
