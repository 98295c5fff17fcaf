"""What each host does with the guide's recipes. ``test_hosts.py`` checks every row against every event."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

from tests.integration.cluster.embedded.hosts.recipes import (
    DASHBOARD,
    DJANGO,
    DJANGO_0_11,
    DJANGO_DAPHNE,
    FASTAPI,
    FLASK,
    FLASK_0_11,
    FLASK_MAIN,
    NOTEBOOK,
)
from tests.integration.cluster.embedded.hosts.sites import Dashboard, Notebook, Site


class Workers(Enum):
    """The processes that run tasks. The value lists each one's distance from the process that the user started."""

    MAIN = (0,)
    CHILD = (1,)
    CHILDREN = (1, 1)


class Start(Enum):
    """When tasks and schedules begin to run."""

    BOOT = auto()
    VISIT = auto()  # At the first request, page view or cell.


class Edit(Enum):
    """How an edited task takes effect."""

    SAVE = auto()  # The host reloads when the file is saved.
    RERUN = auto()  # The user runs the cell or the open page again.
    SIGHUP = auto()  # The signal replaces the web workers.
    PRELOADED = auto()  # After SIGHUP, the old code still runs. Django avoids that by importing tasks after the fork.
    RESTART = auto()  # The host has no way to reload.


class Sigterm(Enum):
    """The events at which a running task must drain. If it does not drain, it runs again at the next start."""

    DRAINS = frozenset({"sigterm", "sigterm-all"})
    MASTER = frozenset({"sigterm"})  # The web workers can exit immediately if they get the signal too.
    REPEATS = frozenset()  # A reloader kills its child, or no code in the main thread can handle the signal.


class Host(NamedTuple):
    """A row of the table. ``warnings`` counts tq's distinct warnings, except about its directory or a crash."""

    workers: Workers
    start: Start
    edit: Edit
    sigterm: Sigterm
    files: Mapping[str, str]
    command: str
    warnings: int = 0
    site: type[Site] = Site


class Command(NamedTuple):
    """A management command that loads a host's project, and runs Python code from its standard input."""

    host: str
    command: str
    runs_tasks: bool = False


MAIN, CHILD, CHILDREN = Workers
BOOT, VISIT = Start
SAVE, RERUN, SIGHUP, PRELOADED, RESTART = Edit
DRAINS, MASTER, REPEATS = Sigterm

# The long timeouts keep a busy machine from killing web workers.
GUNICORN = "gunicorn --workers 2 --timeout 120 --no-control-socket --bind 127.0.0.1:PORT"
UVICORN = "uvicorn --timeout-worker-healthcheck 120 --port PORT"
UWSGI = (
    "uwsgi --binary-path VENV/bin/python --http-socket 127.0.0.1:PORT --need-app --master --processes 2 "
    "--lazy-apps --enable-threads --die-on-term"
)
ASGI = "asgi:application"
FLASK_RUN = "flask --app web run --port PORT"
RUNSERVER = "python -m django runserver 127.0.0.1:PORT"
KERNEL = "python -m ipykernel_launcher --ip 127.0.0.1 -f ./kernel.json"
STREAMLIT = (
    "streamlit run dashboard.py --server.address 127.0.0.1 --server.port PORT --server.headless true "
    "--browser.gatherUsageStats false"
)

# ruff: noqa: E501 - each row of the table stays on one line
# fmt: off
HOSTS = {
    "jupyter":                      Host(MAIN,     VISIT, RERUN,     DRAINS,  NOTEBOOK,      KERNEL, site=Notebook),
    "streamlit":                    Host(MAIN,     VISIT, RERUN,     DRAINS,  DASHBOARD,     STREAMLIT, site=Dashboard),

    "fastapi-uvicorn":              Host(MAIN,     BOOT,  RESTART,   DRAINS,  FASTAPI,       f"{UVICORN} api:api"),
    "fastapi-uvicorn-workers":      Host(CHILDREN, BOOT,  SIGHUP,    DRAINS,  FASTAPI,       f"{UVICORN} --workers 2 api:api"),
    "fastapi-uvicorn-reload":       Host(CHILD,    BOOT,  SAVE,      DRAINS,  FASTAPI,       f"{UVICORN} --reload api:api"),
    "fastapi-gunicorn":             Host(CHILDREN, BOOT,  SIGHUP,    DRAINS,  FASTAPI,       f"{GUNICORN} -k asgi api:api"),
    "fastapi-gunicorn-preload":     Host(CHILDREN, BOOT,  PRELOADED, DRAINS,  FASTAPI,       f"{GUNICORN} -k asgi --preload api:api"),

    "flask-run":                    Host(MAIN,     VISIT, RESTART,   REPEATS, FLASK,         FLASK_RUN, warnings=1),
    "flask-debug":                  Host(CHILD,    VISIT, SAVE,      REPEATS, FLASK,         f"{FLASK_RUN} --debug", warnings=1),
    "flask-debug-no-reload":        Host(MAIN,     VISIT, RESTART,   REPEATS, FLASK,         f"{FLASK_RUN} --debug --no-reload", warnings=1),
    "flask-main":                   Host(CHILD,    VISIT, SAVE,      REPEATS, FLASK_MAIN,    "python web.py", warnings=1),
    "flask-gunicorn":               Host(CHILDREN, BOOT,  SIGHUP,    DRAINS,  FLASK,         f"{GUNICORN} serve:web"),
    "flask-gunicorn-preload":       Host(CHILDREN, BOOT,  PRELOADED, DRAINS,  FLASK,         f"{GUNICORN} --preload serve:web"),
    "flask-gunicorn-no-start":      Host(CHILD,    VISIT, SIGHUP,    DRAINS,  FLASK,         f"{GUNICORN} --workers 1 web:web", warnings=1),
    "flask-uwsgi":                  Host(CHILDREN, BOOT,  SIGHUP,    MASTER,  FLASK,         f"{UWSGI} --module serve:web"),

    "django-runserver":             Host(CHILD,    BOOT,  SAVE,      REPEATS, DJANGO,        RUNSERVER),
    "django-gunicorn":              Host(CHILDREN, BOOT,  SIGHUP,    DRAINS,  DJANGO,        f"{GUNICORN} wsgi"),
    "django-gunicorn-preload":      Host(CHILDREN, BOOT,  SIGHUP,    DRAINS,  DJANGO,        f"{GUNICORN} --preload wsgi"),
    "django-uwsgi":                 Host(CHILDREN, BOOT,  SIGHUP,    MASTER,  DJANGO,        f"{UWSGI} --module wsgi"),

    "django-asgi-uvicorn":          Host(MAIN,     BOOT,  RESTART,   DRAINS,  DJANGO,        f"{UVICORN} {ASGI}"),
    "django-asgi-uvicorn-workers":  Host(CHILDREN, BOOT,  SIGHUP,    DRAINS,  DJANGO,        f"{UVICORN} --workers 2 {ASGI}"),
    "django-asgi-uvicorn-reload":   Host(CHILD,    BOOT,  SAVE,      DRAINS,  DJANGO,        f"{UVICORN} --reload {ASGI}"),
    "django-asgi-gunicorn":         Host(CHILDREN, BOOT,  SIGHUP,    DRAINS,  DJANGO,        f"{GUNICORN} -k asgi {ASGI}"),
    "django-asgi-gunicorn-preload": Host(CHILDREN, BOOT,  SIGHUP,    DRAINS,  DJANGO,        f"{GUNICORN} -k asgi --preload {ASGI}"),
    "django-asgi-daphne":           Host(MAIN,     BOOT,  RESTART,   DRAINS,  DJANGO_DAPHNE, f"daphne --port PORT {ASGI}"),

    "0.11-flask-debug":             Host(CHILD,    BOOT,  SAVE,      REPEATS, FLASK_0_11,    f"{FLASK_RUN} --debug"),
    "0.11-flask-gunicorn-preload":  Host(CHILDREN, BOOT,  PRELOADED, DRAINS,  FLASK_0_11,    f"{GUNICORN} --preload web:web"),
    "0.11-django-asgi-uvicorn":     Host(MAIN,     BOOT,  RESTART,   DRAINS,  DJANGO_0_11,   f"{UVICORN} {ASGI}"),
}
# fmt: on
COMMANDS = {
    "flask": Command("flask-gunicorn", "flask --app web shell"),
    "flask-debug": Command("flask-debug", "flask --app web --debug shell"),
    "django": Command("django-gunicorn", "python -m django shell"),
    "django-asgi": Command("django-asgi-uvicorn", "python -m django shell --command 'import asgi; exec(input())'"),
    "0.11-flask": Command("0.11-flask-gunicorn-preload", "flask --app web shell", runs_tasks=True),
}
