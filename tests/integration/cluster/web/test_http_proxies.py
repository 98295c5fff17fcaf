"""Real reverse proxies in front of a node, configured as in docs/reference/http.md and in other common ways.

The visitor uses plain HTTP, over which browsers send the least information about a form's origin.
"""

import http.client
import re
from collections.abc import Callable
from pathlib import Path

import attrs
import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from tests.integration.cluster.http import HttpResponse, start_web_server
from tests.integration.cluster.pages import blocks
from tests.integration.cluster.processes import ROOT, Broker, Process, Sandbox, eventually, find_free_ports, tq
from tests.support.programs import program

NAME = "tasks.example"
VISITOR_ADDRESS = "127.0.0.9"
"""The visitor's source address. It is a loopback address that differs from the proxy's."""
DOCUMENTED_BLOCKS = dict(blocks(ROOT / "docs" / "reference" / "http.md"))
"""The last code block of each language in docs/reference/http.md, which is the one for a single node."""


@attrs.frozen
class ProxiedSite:
    """The web UI as a visitor reaches it, through the proxy's host name and port."""

    port: int
    prefix: str = ""
    name: str = NAME

    @property
    def site(self) -> str:
        return f"http://{self.name}:{self.port}"

    def request(self, method: str, path: str, form: str = "", **headers: str) -> HttpResponse:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=30, source_address=(VISITOR_ADDRESS, 0))
        request_headers = {"Host": f"{self.name}:{self.port}", "Accept": "text/html"}
        if form:
            request_headers |= {"Origin": self.site, "Content-Type": "application/x-www-form-urlencoded"}
        request_headers |= {name.replace("_", "-"): value for name, value in headers.items()}
        try:
            connection.request(method, self.prefix + path, form.encode(), request_headers)
            response = connection.getresponse()
            return HttpResponse(response.status, {n.lower(): v for n, v in response.getheaders()}, response.read())
        finally:
            connection.close()


@pytest.fixture(scope="module")
def backends() -> tuple[str, str]:
    """The broker's HTTP and gRPC addresses."""
    http_port, grpc_port = find_free_ports(2)
    return f"127.0.0.1:{http_port}", f"127.0.0.1:{grpc_port}"


@pytest.fixture(scope="module")
def broker(shared_sandbox: Sandbox, backends: tuple[str, str]) -> Broker:
    key = shared_sandbox.folder / "admin.key"
    assert tq("keys", "new", str(key)).returncode == 0
    broker = shared_sandbox.broker(
        {
            "auth": {"required": "true", "admin_key_file": str(key)},
            "http": {"listen": backends[0], "hosts": NAME},
            "grpc": {"listen": backends[1]},
        }
    )
    broker.start_ready()
    return broker


@pytest.fixture(scope="module")
def prefixed_backend(shared_sandbox: Sandbox, broker: Broker) -> str:
    """The address of a second web server, whose path prefix equals one of its routes."""
    return start_web_server(shared_sandbox, broker, "--host", NAME, "--path-prefix", "/tasks").address


def check_web_ui(site: ProxiedSite, sandbox: Sandbox, *, forwards_address: bool = True) -> None:
    """Sign in, open pages and submit a form. ``forwards_address`` is true if the proxy sends the visitor's address."""
    key = (sandbox.folder / "admin.key").read_text().strip()
    to_login = site.request("GET", "/queues?name=a")
    assert (to_login.status, _redirect_path(to_login)) == (303, f"{site.prefix}/login?next=%2Fqueues%3Fname%3Da")
    login = site.request("POST", "/login", f"key={key}&next=/tasks")
    assert (login.status, _redirect_path(login)) == (303, f"{site.prefix}/tasks"), login.body
    cookie = login.headers["set-cookie"].partition(";")[0]
    assert f"Path={site.prefix}/;" in login.headers["set-cookie"]
    assert "Secure" not in login.headers["set-cookie"]
    over_tls = site.request("POST", "/login", f"key={key}", Origin=f"https://{site.name}")
    assert "Secure" in over_tls.headers["set-cookie"], "an HTTPS origin must set Secure even without a proxy header"
    for path, title in (("/", ""), ("/tasks", "Tasks"), ("/queues", "Queues"), ("/queues/mail", "mail")):
        page = site.request("GET", path, Cookie=cookie)
        assert (page.status, f"<title>{title}" in page.body.decode()) == (200, True), path
    static = re.findall(r'(?:href|src)="([^"]*/static/[^"]*)"', page.body.decode())
    assert {site.request("GET", path.removeprefix(site.prefix)).status for path in static} == {200}
    paused = site.request("POST", "/do/pause_queue", "name=mail&back=/queues", Cookie=cookie)
    assert (paused.status, _redirect_path(paused)) == (303, f"{site.prefix}/queues")
    token = {"Cookie": cookie, "Authorization": "Bearer of-the-proxy"}
    assert b"Sign out" in site.request("GET", "/queues", **token).body
    for other in ("http://elsewhere.example", f"http://elsewhere.example:{site.port}", "null"):
        assert site.request("POST", "/do/resume_queue", "name=mail", Cookie=cookie, Origin=other).status == 403
    audit = site.request("GET", "/api/v1/audit", Authorization=f"Bearer {key}").json["items"]
    assert (audit[0]["what"], audit[0]["facts"]["paused"]) == ("queue.set", True)
    assert audit[0]["address"].partition(":")[0] == (VISITOR_ADDRESS if forwards_address else "127.0.0.1")
    # The tests share a broker, and the web UI does not pause a queue twice.
    assert site.request("POST", "/do/resume_queue", "name=mail", Cookie=cookie).status == 303


def documented_config(language: str, backends: tuple[str, str], grpc_port: int) -> str:
    """Return a documented proxy configuration with this test's ports, except for the public HTTP port."""
    text = DOCUMENTED_BLOCKS[language].replace("127.0.0.1:8080", backends[0]).replace("127.0.0.1:8081", backends[1])
    return re.sub(r"(listen |bind :)81\b", lambda match: f"{match[1].rstrip(':')}127.0.0.1:{grpc_port}", text)


def check_grpc_health(port: int) -> None:
    """Send a gRPC health check, as a load balancer does."""
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        request = health_pb2.HealthCheckRequest(service="tq.v1.Tq")
        response = health_pb2_grpc.HealthStub(channel).Check(request, wait_for_ready=True, timeout=30)
        assert response.status == health_pb2.HealthCheckResponse.SERVING


def _redirect_path(response: HttpResponse) -> str:
    """Return a redirect's path. Some proxies rewrite the location to an absolute URL."""
    return re.sub(r"^http://[^/]+", "", response.headers["location"])


# ---- nginx -------------------------------------------------------------------------------------------

PROXY_PASS = "proxy_pass http://{page};"
NGINX = {
    "proxy_pass alone": ("/", PROXY_PASS, ""),
    "an upstream": ("/", "proxy_pass http://tq_servers;", ""),
    "Host without the port": ("/", f"{PROXY_PASS} proxy_set_header Host $host;", ""),
    "Host with the port of nginx": ("/", f"{PROXY_PASS} proxy_set_header Host $host:80;", ""),
    "the path stripped": ("/tasks/", "proxy_pass http://{below}/;", "/tasks"),
    "the path stripped, but for a slash": ("/tasks", "proxy_pass http://{below}/;", "/tasks"),
    "the path left on": ("/tasks", "proxy_pass http://{below};", "/tasks"),
}
"""The nginx variants by name: the location, its directives, and the public path prefix."""


@pytest.fixture(scope="module")
def nginx(
    shared_sandbox: Sandbox, broker: Broker, backends: tuple[str, str], prefixed_backend: str
) -> dict[str, ProxiedSite]:
    """One nginx process that serves every variant."""
    ports = find_free_ports(len(NGINX) + 2)
    servers = [f"upstream tq_servers {{ server {backends[0]}; }}"]
    for port, (path, directives, _prefix) in zip(ports, NGINX.values(), strict=False):
        directives = directives.replace("{page}", backends[0]).replace("{below}", prefixed_backend)
        servers.append(f"server {{ listen 127.0.0.1:{port}; location {path} {{ {directives} }} }}")
    servers.append(
        documented_config("nginx", backends, ports[-1]).replace("listen 80;", f"listen 127.0.0.1:{ports[-2]};")
    )
    folder = shared_sandbox.folder
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = " ".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
    text = f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}}\nhttp {{ access_log off; {temporary}\n"
    (folder / "nginx.conf").write_text(text + "\n".join(servers) + "\n}\n")
    argv = [program("nginx"), "-e", "stderr", "-c", f"{folder}/nginx.conf"]
    _start(shared_sandbox.process("nginx", argv), ProxiedSite(ports[0]))
    sites = {name: ProxiedSite(port, NGINX[name][2]) for name, port in zip(NGINX, ports, strict=False)}
    return {**sites, "as documented": ProxiedSite(ports[-2]), "gRPC": ProxiedSite(ports[-1])}


@pytest.mark.parametrize("variant", [*NGINX, "as documented"])
def test_nginx(nginx: dict[str, ProxiedSite], shared_sandbox: Sandbox, variant: str) -> None:
    check_web_ui(nginx[variant], shared_sandbox, forwards_address=variant == "as documented")


def test_nginx_forwards_grpc(nginx: dict[str, ProxiedSite]) -> None:
    check_grpc_health(nginx["gRPC"].port)


# ---- other proxies: each function writes a configuration and returns the command -------------------


def haproxy(folder: Path, text: str, port: int) -> list[str]:
    (folder / "haproxy.cfg").write_text(text.replace("bind :80", f"bind 127.0.0.1:{port}"))
    return [program("haproxy"), "-db", "-f", f"{folder}/haproxy.cfg"]


def traefik(folder: Path, text: str, port: int) -> list[str]:
    (folder / "tq.yaml").write_text(text)
    entry = f"--entrypoints.web.address=127.0.0.1:{port}"
    # Traefik would otherwise contact its vendor.
    quiet = ("--global.checknewversion=false", "--global.sendanonymoususage=false")
    return [program("traefik"), f"--providers.file.filename={folder}/tq.yaml", entry, *quiet]


def caddy(folder: Path, text: str, port: int) -> list[str]:
    site = text.replace(f"{NAME} {{", f"http://{NAME}:{port} {{\n    bind 127.0.0.1")
    (folder / "Caddyfile").write_text(f"{{\n    admin off\n}}\n{site}")
    return [program("caddy"), "run", "--adapter", "caddyfile", "--config", f"{folder}/Caddyfile"]


def apache(folder: Path, text: str, port: int) -> list[str]:
    address = f"127.0.0.1:{port}"
    preamble = f"ServerName localhost\nPidFile {folder}/apache.pid\nDefaultRuntimeDir {folder}\nErrorLog /dev/stderr\n"
    modules = [
        f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n"
        for name in ("mpm_event", "authz_core", "proxy", "proxy_http")
    ]
    (folder / "apache.conf").write_text(
        f"{preamble}Listen {address}\n{''.join(modules)}{text.replace('*:80', address)}"
    )
    return [program("apache2"), "-X", "-d", str(folder), "-f", f"{folder}/apache.conf"]


@pytest.mark.parametrize(
    ("language", "prepare"), [("haproxy", haproxy), ("yaml", traefik), ("caddy", caddy), ("apache", apache)]
)
def test_other_proxies_work_as_documented(
    shared_sandbox: Sandbox,
    broker: Broker,
    backends: tuple[str, str],
    language: str,
    prepare: Callable[[Path, str, int], list[str]],
) -> None:
    port, grpc_port = find_free_ports(2)
    argv = prepare(shared_sandbox.folder, documented_config(language, backends, grpc_port), port)
    process = shared_sandbox.process(language, argv)
    _start(process, ProxiedSite(port))
    check_web_ui(ProxiedSite(port), shared_sandbox)
    if ":8081" in DOCUMENTED_BLOCKS[language]:
        check_grpc_health(grpc_port)
    process.stop()


def _start(process: Process, site: ProxiedSite) -> None:
    process.start()

    def is_serving() -> bool:
        try:
            return site.request("GET", "/login").status == 200
        except OSError:
            return False

    eventually("the proxy serves the login page", is_serving, process)
