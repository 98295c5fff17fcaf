"""Real proxies before the page of a node, set up as docs/http.md has it, and as people copy it from elsewhere. The
visitor comes over plain HTTP, where browsers say least of whose page has sent a form."""

from __future__ import annotations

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
ASKER = "127.0.0.9"
"""Of the visitor: any address of this machine is one of ours."""
PAGE = dict(blocks(ROOT / "docs" / "http.md"))
"""Its blocks, by language."""


@attrs.frozen
class Shown:
    """A web UI as people see it: by ``tasks.example``, or another name, and a port of the proxy."""

    port: int
    prefix: str = ""
    name: str = NAME

    @property
    def site(self) -> str:
        return f"http://{self.name}:{self.port}"

    def ask(self, method: str, path: str, form: str = "", **headers: str) -> HttpResponse:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=30, source_address=(ASKER, 0))
        named = {"Host": f"{self.name}:{self.port}", "Accept": "text/html"}
        if form:
            named |= {"Origin": self.site, "Content-Type": "application/x-www-form-urlencoded"}
        named |= {name.replace("_", "-"): value for name, value in headers.items()}
        try:
            connection.request(method, self.prefix + path, form.encode(), named)
            answer = connection.getresponse()
            return HttpResponse(answer.status, {n.lower(): v for n, v in answer.getheaders()}, answer.read())
        finally:
            connection.close()


@pytest.fixture(scope="module")
def ours() -> tuple[str, str]:
    """Addresses of the broker's page, and of its gRPC."""
    page, calls = find_free_ports(2)
    return f"127.0.0.1:{page}", f"127.0.0.1:{calls}"


@pytest.fixture(scope="module")
def broker(shared_ground: Sandbox, ours: tuple[str, str]) -> Broker:
    key = shared_ground.folder / "admin.key"
    assert tq("keys", "new", str(key)).returncode == 0
    broker = shared_ground.broker({
        "auth": {"required": "true", "admin_key_file": str(key)},
        "http": {"listen": ours[0], "hosts": NAME}, "grpc": {"listen": ours[1]},
    })  # fmt: skip
    broker.start_ready()
    return broker


@pytest.fixture(scope="module")
def below(shared_ground: Sandbox, broker: Broker) -> str:
    """The address of another one, below a path that is one of our own, too."""
    return start_web_server(shared_ground, broker, "--host", NAME, "--path-prefix", "/tasks").address


def use(shown: Shown, ground: Sandbox, *, is_told: bool = True) -> None:
    """Sign in, look around, press a button. is_told: the proxy says who asks."""
    key = (ground.folder / "admin.key").read_text().strip()
    to_login = shown.ask("GET", "/queues?name=a")
    assert (to_login.status, _path(to_login)) == (303, f"{shown.prefix}/login?next=%2Fqueues%3Fname%3Da")
    entered = shown.ask("POST", "/login", f"key={key}&next=/tasks")
    assert (entered.status, _path(entered)) == (303, f"{shown.prefix}/tasks"), entered.body
    cookie = entered.headers["set-cookie"].partition(";")[0]
    assert f"Path={shown.prefix}/;" in entered.headers["set-cookie"]
    assert "Secure" not in entered.headers["set-cookie"]
    over_tls = shown.ask("POST", "/login", f"key={key}", Origin=f"https://{shown.name}")
    assert "Secure" in over_tls.headers["set-cookie"], "also where the proxy does not say it"
    for path, title in (("/", ""), ("/tasks", "Tasks"), ("/queues", "Queues"), ("/queues/mail", "mail")):
        page = shown.ask("GET", path, Cookie=cookie)
        assert (page.status, f"<title>{title}" in page.body.decode()) == (200, True), path
    static = re.findall(r'(?:href|src)="([^"]*/static/[^"]*)"', page.body.decode())
    assert {shown.ask("GET", path.removeprefix(shown.prefix)).status for path in static} == {200}
    pressed = shown.ask("POST", "/do/pause_queue", "name=mail&back=/queues", Cookie=cookie)
    assert (pressed.status, _path(pressed)) == (303, f"{shown.prefix}/queues")
    token = {"Cookie": cookie, "Authorization": "Bearer of-the-proxy"}
    assert b"Sign out" in shown.ask("GET", "/queues", **token).body
    for other in ("http://elsewhere.example", f"http://elsewhere.example:{shown.port}", "null"):
        assert shown.ask("POST", "/do/resume_queue", "name=mail", Cookie=cookie, Origin=other).status == 403
    audit = shown.ask("GET", "/api/v1/audit", Authorization=f"Bearer {key}").json["items"]
    assert (audit[0]["what"], audit[0]["facts"]["paused"]) == ("queue.set", True)
    assert audit[0]["address"].partition(":")[0] == (ASKER if is_told else "127.0.0.1")


def documented(language: str, ours: tuple[str, str], grpc_port: int) -> str:
    """With ports of this test, but for the one at which people come."""
    text = PAGE[language].replace("127.0.0.1:8080", ours[0]).replace("127.0.0.1:8081", ours[1])
    return re.sub(r"(listen |bind :)81\b", lambda match: f"{match[1].rstrip(':')}127.0.0.1:{grpc_port}", text)


def call(port: int) -> None:
    """By gRPC, with a check as balancers make it."""
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        request = health_pb2.HealthCheckRequest(service="tq.v1.Tq")
        answer = health_pb2_grpc.HealthStub(channel).Check(request, wait_for_ready=True, timeout=30)
        assert answer.status == health_pb2.HealthCheckResponse.SERVING


def _path(answer: HttpResponse) -> str:
    """Of a redirect, which some proxies make a whole address."""
    return re.sub(r"^http://[^/]+", "", answer.headers["location"])


# ---- nginx -------------------------------------------------------------------------------------------

ALONE = "proxy_pass http://{page};"
NGINX = {
    "proxy_pass alone": ("/", ALONE, ""),
    "an upstream": ("/", "proxy_pass http://tq_servers;", ""),
    "Host without the port": ("/", f"{ALONE} proxy_set_header Host $host;", ""),
    "Host with the port of nginx": ("/", f"{ALONE} proxy_set_header Host $host:80;", ""),
    "the path stripped": ("/tasks/", "proxy_pass http://{below}/;", "/tasks"),
    "the path stripped, but for a slash": ("/tasks", "proxy_pass http://{below}/;", "/tasks"),
    "the path left on": ("/tasks", "proxy_pass http://{below};", "/tasks"),
}
"""By what is special: location, what it does, the path that people see."""


@pytest.fixture(scope="module")
def nginx(shared_ground: Sandbox, broker: Broker, ours: tuple[str, str], below: str) -> dict[str, Shown]:
    """All of them, by one process."""
    ports = find_free_ports(len(NGINX) + 2)
    servers = [f"upstream tq_servers {{ server {ours[0]}; }}"]
    for port, (path, does, _prefix) in zip(ports, NGINX.values(), strict=False):
        does = does.replace("{page}", ours[0]).replace("{below}", below)
        servers.append(f"server {{ listen 127.0.0.1:{port}; location {path} {{ {does} }} }}")
    servers.append(documented("nginx", ours, ports[-1]).replace("listen 80;", f"listen 127.0.0.1:{ports[-2]};"))
    folder = shared_ground.folder
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = " ".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
    text = f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}}\nhttp {{ access_log off; {temporary}\n"
    (folder / "nginx.conf").write_text(text + "\n".join(servers) + "\n}\n")
    argv = [program("nginx"), "-e", "stderr", "-c", f"{folder}/nginx.conf"]
    _start(shared_ground.process("nginx", argv), Shown(ports[0]))
    shown = {name: Shown(port, NGINX[name][2]) for name, port in zip(NGINX, ports, strict=False)}
    return {**shown, "as documented": Shown(ports[-2]), "gRPC": Shown(ports[-1])}


@pytest.mark.parametrize("how", [*NGINX, "as documented"])
def test_nginx(nginx: dict[str, Shown], shared_ground: Sandbox, how: str) -> None:
    use(nginx[how], shared_ground, is_told=how == "as documented")


def test_nginx_passes_on_grpc(nginx: dict[str, Shown]) -> None:
    call(nginx["gRPC"].port)


# ---- the others: a file, and a command, that listen at a port ------------------------------------------


def haproxy(folder: Path, text: str, port: int) -> list[str]:
    (folder / "haproxy.cfg").write_text(text.replace("bind :80", f"bind 127.0.0.1:{port}"))
    return [program("haproxy"), "-db", "-f", f"{folder}/haproxy.cfg"]


def traefik(folder: Path, text: str, port: int) -> list[str]:
    (folder / "tq.yaml").write_text(text)
    entry = f"--entrypoints.web.address=127.0.0.1:{port}"
    quiet = ("--global.checknewversion=false", "--global.sendanonymoususage=false")  # it would ask its makers
    return [program("traefik"), f"--providers.file.filename={folder}/tq.yaml", entry, *quiet]


def caddy(folder: Path, text: str, port: int) -> list[str]:
    site = text.replace(f"{NAME} {{", f"http://{NAME}:{port} {{\n    bind 127.0.0.1")
    (folder / "Caddyfile").write_text(f"{{\n    admin off\n}}\n{site}")
    return [program("caddy"), "run", "--adapter", "caddyfile", "--config", f"{folder}/Caddyfile"]


def apache(folder: Path, text: str, port: int) -> list[str]:
    here = f"127.0.0.1:{port}"
    own = f"ServerName localhost\nPidFile {folder}/apache.pid\nDefaultRuntimeDir {folder}\nErrorLog /dev/stderr\n"
    modules = [
        f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n"
        for name in ("mpm_event", "authz_core", "proxy", "proxy_http")
    ]
    (folder / "apache.conf").write_text(f"{own}Listen {here}\n{''.join(modules)}{text.replace('*:80', here)}")
    return [program("apache2"), "-X", "-d", str(folder), "-f", f"{folder}/apache.conf"]


@pytest.mark.parametrize(
    ("language", "prepare"), [("haproxy", haproxy), ("yaml", traefik), ("caddy", caddy), ("apache", apache)]
)
def test_others_as_documented(
    shared_ground: Sandbox,
    broker: Broker,
    ours: tuple[str, str],
    language: str,
    prepare: Callable[[Path, str, int], list[str]],
) -> None:
    port, grpc_port = find_free_ports(2)
    argv = prepare(shared_ground.folder, documented(language, ours, grpc_port), port)
    process = shared_ground.process(language, argv)
    _start(process, Shown(port))
    use(Shown(port), shared_ground)
    if ":8081" in PAGE[language]:
        call(grpc_port)
    process.stop()


def _start(process: Process, shown: Shown) -> None:
    process.start()

    def shows() -> bool:
        try:
            return shown.ask("GET", "/login").status == 200
        except OSError:
            return False

    eventually("it shows the page", shows, process)
