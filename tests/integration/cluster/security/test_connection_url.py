"""A connection URL connects every kind of program to a broker that requires TLS and API keys, and stays secret."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest

from tests.integration.cluster.http import WebServer
from tests.integration.cluster.processes import Sandbox, eventually, find_free_ports, tq_within
from tests.support.certificates import Signer
from tq import Client
from tq.contrib.outbox import create_tables
from tq.devserver.processes import TQ_COMMAND
from tq.errors import ConfigError, TqError, Unauthenticated
from tq.net.tls import ClientTls

SHOP = """
import os
from tq import App, Client

app = App()

@app.task(name="child", executor="process", store_log=True)
def child() -> str:
    import logging
    logging.warning("connecting to %s", os.environ["TQ_BROKERS"])
    with Client() as client:
        return client.submit("unserved").id
"""
SITE = """
import asyncio, sqlite3, flask, shop, tq
from tq.contrib.outbox import outbox
from tq.contrib.web import WebUI
from tq.web import brief_connections

database = sqlite3.connect("shop.db")
with outbox(database):
    database.execute("BEGIN")
    relayed = shop.child.submit()
print(list(database.iterdump()))
database.commit()
direct = shop.child.submit()
print(direct.result(timeout=60), shop.app, shop.app.client, direct)

async def list_queues():
    async with tq.AsyncClient() as client:
        print(client, await client.queues())
asyncio.run(list_queues())

brief_connections.SILENCE_S = brief_connections.UNREACHABLE_S = 60
ui = WebUI(shop.app, "/tq")
for path in ("", "cluster", "workers", f"tasks/{direct.id}"):
    with flask.Flask("site").test_request_context():
        body, status, _ = ui.flask(flask.request, path, user="ada", role="admin")
    assert status == 200, body
    print(body)
print(relayed.id)
"""
MAIL = """
import os
from celery import Celery

app = Celery("mail", broker=os.environ["URL"], backend=os.environ["BACKEND"])

@app.task
def add(a, b):
    return a + b
"""
SEND_MAIL = """
from mail import add, app
assert add.delay(1, 2).get(60) == 3
print(app.connection(), app.connection().ensure_connection().info(), app.backend.as_uri(), app.conf.humanize())
"""
DJANGO = """
import os, django
from django.conf import settings
urlpatterns, tasks = [], {"default": {"BACKEND": "tq.contrib.django.TqBackend"}}
settings.configure(TASKS=tasks, SECRET_KEY="x", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__)
django.setup()
from django.test import RequestFactory
from django.views.debug import ExceptionReporter
from tq.contrib.django import app

app.client.submit("unserved")
print(ExceptionReporter(RequestFactory().get("/", **os.environ), ValueError, ValueError(), None).get_traceback_text())
"""


class Secured:
    """A broker with a private CA, and the URL of an admin key. The broker also accepts plain text."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.signer, self.other = Signer(sandbox.folder), Signer(sandbox.folder, "other")
        self._admin_file = str(sandbox.folder / "admin.key")
        tq_within("keys", "new", self._admin_file).check_returncode()
        auth = {"required": "true", "admin_key_file": self._admin_file}
        self.broker = sandbox.broker({"auth": auth, "tls": self.signer.section("127.0.0.1", clients="both")})
        self.broker.start_ready()
        self.address = self.broker.address
        created = json.loads(self.keys("create", "--name=ops", "--role=admin", "--url", "--output=json").stdout)
        self.url, self.key = created["url"], created["key"]
        self.ca = self.url.partition("?ca=")[2]

    def keys(self, *arguments: str, **environ: str) -> Any:
        defaults = {"TQ_BROKERS": self.address, "TQ_CA_FILE": self.signer.ca_file, "TQ_API_KEY_FILE": self._admin_file}
        return tq_within("keys", *arguments, **defaults | environ)


@pytest.fixture(scope="module")
def secured(shared_sandbox: Sandbox) -> Secured:
    return Secured(shared_sandbox)


def submit(url: str, **options: Any) -> str:
    with Client(url, **options) as client:
        return client.submit("unserved").id


def run_python(sandbox: Sandbox, code: str, **environ: str) -> str:
    process = sandbox.process(f"python-{len(sandbox.processes)}", [sys.executable, "-c", code], environ=environ)
    process.start()
    assert process.wait(120) == 0, process.tail()
    return process.log.read_text()


def list_titles(sandbox: Sandbox) -> Iterator[str]:
    for parent in (psutil.Process(process.pid) for process in sandbox.processes if process.alive):
        for process in (parent, *parent.children(recursive=True)):
            yield str(process.cmdline())


def test_planted_secret_connects_every_program_and_appears_nowhere(secured: Secured, sandbox: Sandbox) -> None:
    url, database = secured.url, f"sqlite:///{sandbox.folder}/shop.db"
    (sandbox.folder / "shop.py").write_text(SHOP)
    (sandbox.folder / "mail.py").write_text(MAIL)
    create_tables(database)
    worker = [*TQ_COMMAND, "worker", "--concurrency=1", "--log-level=debug"]
    shop = sandbox.process("shop", [*worker, "shop", "--outbox", database], environ={"TQ_BROKERS": url})
    shop.start()
    # Neither the backend nor --brokers has a key or a CA, so both must inherit them.
    celery = {"URL": url, "BACKEND": f"tqs://{secured.address}"}
    sandbox.process("mail", [*worker, "--celery", "mail", "--brokers", secured.address], environ=celery).start()
    id = run_python(sandbox, SITE, TQ_BROKERS=url).split()[-1]
    run_python(sandbox, SEND_MAIL, **celery)
    eventually("the outbox row has run", lambda: "completed" in tq_within("status", id, brokers=url).stdout, shop)

    texts = list(list_titles(sandbox))
    for command in ("doctor", "cluster-status", "workers", "audit", f"explain {id}", f"logs {id}", "queues --help"):
        done = tq_within(*command.split(), brokers=url)
        assert done.stdout, done.stderr
        texts += [done.stdout, done.stderr]
    for wrong in (url[:-9], url[:60], f'"{url}"', f"{url}&x=1", url.replace("tqs", "https", 1), url.replace("@", "")):
        done = tq_within("queues", brokers=wrong)
        assert done.returncode
        texts.append(done.stderr)
    files = [*sandbox.folder.rglob("*"), secured.broker.log, *secured.broker.data.rglob("*")]
    secret = secured.key.rpartition("_")[2][:20]
    assert [text for text in texts if secret in text] == []
    assert [file for file in files if file.is_file() and secret.encode() in file.read_bytes()] == []


def test_django_error_report_hides_a_separate_key(secured: Secured, sandbox: Sandbox) -> None:
    file = sandbox.folder / "site.key"
    url = secured.keys("create", "--name=site", "--url", f"--key-file={file}").stdout.strip()
    assert url == f"tqs://{secured.address}?ca={secured.ca}"
    key = file.read_text().strip()
    report = run_python(sandbox, DJANGO, TQ_BROKERS=url, TQ_API_KEY=key)
    assert (url in report, key in report) == (True, False)


@pytest.mark.parametrize(
    "ca", ["", "{other}", "{own:.200}", "{own}.", "{own}.{own:.200}", "{own}.AAAA", "{own}é", "ca.pem"]
)
def test_wrong_ca_never_falls_back(secured: Secured, ca: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("SSL_CERT_FILE", "TQ_CA_FILE"):
        monkeypatch.setenv(variable, secured.signer.ca_file)
    ca = ca.format(own=secured.ca, other=ClientTls(secured.other.ca_file).format_url_ca())
    with pytest.raises(ConfigError, match=r"\?ca="):
        submit(secured.url.replace(secured.ca, ca))


def test_host_name_is_verified(secured: Secured) -> None:
    with pytest.raises(ConfigError, match="certificate"):
        submit(secured.url.replace("127.0.0.1", "localhost"))


def test_url_overrides_variables_but_not_arguments(secured: Secured, monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("TQ_CA_FILE", "TQ_API_KEY", "TQ_API_KEY_FILE"):
        monkeypatch.setenv(variable, "absent")
    assert submit(secured.url)
    for options in ({"ca_file": secured.other.ca_file}, {"api_key": "ada:wrong-password"}, {"tls": False}):
        with pytest.raises(TqError):
            submit(secured.url, **options)


def test_public_ca_is_not_copied(secured: Secured, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", secured.signer.ca_file)
    url = secured.keys("create", "--name=public", "--url", TQ_BROKERS=f"tqs://{secured.address}", TQ_CA_FILE="").stdout
    assert url.endswith("?ca=system\n")
    assert submit(url)


def test_rotated_url_has_the_new_secret_and_both_cas(secured: Secured, tmp_path: Path) -> None:
    both = tmp_path / "both.pem"
    both.write_bytes(secured.other.ca.cert_pem.bytes() + secured.signer.ca.cert_pem.bytes())
    old = secured.keys("create", "--name=rotated", "--url").stdout
    new = secured.keys("rotate", "rotated", "--keep=0", "--url", f"--ca-file={both}", TQ_BROKERS=secured.url).stdout
    assert new.partition("?ca=")[2].count(".") == 1
    assert submit(new)
    with pytest.raises(Unauthenticated):
        submit(old)


def test_no_key_is_created_if_no_url_can_be_printed(secured: Secured, tmp_path: Path) -> None:
    bundle = tmp_path / "bundle.pem"
    signers = [secured.signer, *(Signer(tmp_path) for _ in range(20))]
    bundle.write_bytes(b"".join(signer.ca.cert_pem.bytes() for signer in signers))
    for ca_file in ("", str(bundle)):
        assert secured.keys("create", "--name=unprinted", "--url", TQ_CA_FILE=ca_file).returncode == 2
    assert "unprinted" not in secured.keys().stdout


def test_only_a_key_in_the_arguments_causes_a_warning(secured: Secured) -> None:
    assert "TQ_BROKERS" in tq_within("keys", "--brokers", secured.url).stderr
    assert tq_within("keys", brokers=secured.url).stderr == ""


@pytest.mark.parametrize("form", ["{url}", "{address};{key}@{address}"])
def test_web_server_does_not_lend_its_key(secured: Secured, sandbox: Sandbox, form: str) -> None:
    grpc_address = f"127.0.0.1:{find_free_ports(1)[0]}"
    web = WebServer(sandbox, form.format(**vars(secured)), "--grpc", grpc_address)
    web.process.environ["TQ_BROKERS"] = secured.url
    web.start()
    assert web.request("GET", "/queues").status == 401
    assert web.request("GET", "//queues").status in (303, 401)
    assert web.request("GET", "/queues", Authorization=f"Bearer {secured.key}").status == 200
    with grpc.insecure_channel(grpc_address) as channel, pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary("/tq.v1.Tq/ListQueues")(b"", timeout=60, wait_for_ready=True)
    assert caught.value.code() == grpc.StatusCode.UNAUTHENTICATED
    assert secured.key[-20:] not in web.process.log.read_text()


def test_key_in_the_address_closes_the_web_server_of_an_open_broker(sandbox: Sandbox) -> None:
    broker = sandbox.broker()
    broker.start_ready()
    with Client(broker.address) as client:
        key = client.create_key("viewer", "viewer").key
    web = WebServer(sandbox, f"tq://:{key}@{broker.address}")
    web.start()
    assert web.request("GET", "/keys").status == 401
    assert web.request("GET", "//login").status == 200
    assert web.request("GET", "/queues", Authorization=f"Bearer {key}").status == 200
