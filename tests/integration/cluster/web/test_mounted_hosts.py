"""The guide's views under real servers, behind a proxy that terminates TLS, replaces Host and removes a path prefix."""

import ssl
import sys

import httpx2
import pytest

from tests.integration.cluster.pages import FILE_NAME, blocks
from tests.integration.cluster.processes import ROOT, Broker, Sandbox, eventually, find_free_ports
from tests.support.programs import program
from tq import Client

ACCOUNTS = """
from types import SimpleNamespace
from starlette.requests import Request

def find_user(cookies):
    name = cookies.get("account")
    return name and SimpleNamespace(
        email=name, get_username=lambda: name, is_active=True, is_staff=name == "ada", is_superuser=True
    )

def current_user(request: Request):
    return find_user(request.cookies)

def middleware(get_response):  # It adds no `Vary: Cookie`, so a cached page would reach everyone.
    def call(request):
        request.user = find_user(request.COOKIES) or SimpleNamespace(is_active=False)
        return get_response(request)
    return call
"""
DJANGO = """
import django
from django.conf import settings
from django.core import asgi, wsgi
from django.urls import include, path

settings.configure(
    SECRET_KEY="test", ALLOWED_HOSTS=["127.0.0.1"], ROOT_URLCONF="urls",
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "tq.contrib.django"],
    TASKS={"default": {"BACKEND": "tq.contrib.django.TqBackend"}},
    MIDDLEWARE=[
        "django.middleware.cache.UpdateCacheMiddleware", "django.middleware.security.SecurityMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware", "accounts.middleware",
        "django.middleware.cache.FetchFromCacheMiddleware",
    ],
)
django_wsgi, django_asgi = wsgi.get_wsgi_application(), asgi.get_asgi_application()
import urls
urls.urlpatterns += [path("admin/", include(([path("login", lambda request: None, name="login")], "admin")))]
"""
FASTAPI = """
import fastapi, fastapi_ui
api = fastapi.FastAPI()
api.include_router(fastapi_ui.router)
"""
FLASK = """
import accounts, flask, flask_ui
web = flask.Flask(__name__)
web.register_blueprint(flask_ui.blueprint)
web.before_request(lambda: setattr(flask.g, "user", accounts.find_user(flask.request.cookies)))
"""
GUNICORN, UVICORN = "gunicorn --no-control-socket --bind 127.0.0.1:{}", "uvicorn --port {}"


def start_proxy(sandbox: Sandbox, port: int, backend_port: int) -> None:
    folder = sandbox.folder
    certificate = [program("openssl"), "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    certificate += ["-subj", "/CN=site", "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "key", "-out", "cert"]
    openssl = sandbox.process("openssl", certificate)
    openssl.start()
    assert openssl.wait(60) == 0
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (folder / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid {folder}/nginx.pid; events {{}}
        http {{
            access_log off; {" ".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)}
            server {{
                listen 127.0.0.1:{port} ssl; ssl_certificate {folder}/cert; ssl_certificate_key {folder}/key;
                location /shop/ {{ proxy_pass http://127.0.0.1:{backend_port}/; }}
            }}
        }}""")
    sandbox.process("nginx", [program("nginx"), "-e", "stderr", "-c", f"{folder}/nginx.conf"]).start()


@pytest.mark.parametrize(
    ("source", "server", "name"),
    [
        pytest.param(DJANGO, UVICORN, "django_asgi", id="Django on ASGI"),
        pytest.param(DJANGO, GUNICORN, "django_wsgi", id="Django on WSGI", marks=pytest.mark.release),
        pytest.param(FASTAPI, UVICORN, "api", id="FastAPI", marks=pytest.mark.release),
        pytest.param(FLASK, GUNICORN, "web", id="Flask", marks=pytest.mark.release),
    ],
)
def test_only_staff_can_cancel_a_task(
    sandbox: Sandbox, shared_broker: Broker, client: Client, source: str, server: str, name: str
) -> None:
    files = {"accounts.py": ACCOUNTS, "host.py": source, "tasks.py": "import tq\napp = tq.App()"}
    for _language, text in blocks(ROOT / "docs/integrations/web-ui.md"):
        files[FILE_NAME.match(text)[1]] = text.replace('WebUI(app, "/tq"', 'WebUI(app, "/shop/tq"')
    for file, text in files.items():
        (sandbox.folder / file).write_text(text)
    port, backend_port = find_free_ports(2)
    argv = [sys.executable, "-m", *server.format(backend_port).split(), f"host:{name}"]
    host = sandbox.process("host", argv, environ={"TQ_BROKERS": shared_broker.address})
    host.start()
    start_proxy(sandbox, port, backend_port)
    id, origin = client.submit("job", delay=3_600).id, f"https://127.0.0.1:{port}"
    tls = ssl.create_default_context(cafile=sandbox.folder / "cert")
    with httpx2.Client(base_url=f"{origin}/shop/tq", verify=tls, trust_env=False, timeout=60) as browser:

        def is_serving() -> bool:
            try:
                return id in browser.get("/tasks").text
            except httpx2.ConnectError:
                return False

        def cancel(site: str) -> httpx2.Response:
            form = {"id": id, "back": "/tasks"}
            return browser.post("/do/cancel_task", data=form, headers={"Sec-Fetch-Site": site, "Origin": origin})

        browser.cookies["account"] = "ada"
        eventually("the site lists the task", is_serving, host, 60)
        assert cancel("cross-site").status_code == 403
        for account in ("customer", None):
            browser.cookies = {"account": account} if account else {}
            assert {browser.get("/tasks").status_code, cancel("same-origin").status_code} <= {302, 403}
        assert client.get(id).state == "scheduled"

        browser.cookies["account"] = "ada"
        assert cancel("same-origin").headers["Location"] == "/shop/tq/tasks"
        assert client.get(id).state == "cancelled"
        first, second = browser.get("/tasks"), browser.get("/tasks")
        assert ['class="said' in page.text for page in (first, second)] == [True, False]
        assert "frame-ancestors 'none'" in first.headers["Content-Security-Policy"]
