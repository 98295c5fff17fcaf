"""Every kind of API key works in every place where a generated one does."""

import http.client
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import grpc
import pytest
from celery import Celery
from pydantic import SecretStr

from tests.integration.cluster.http import WebServer
from tests.integration.cluster.processes import Sandbox, find_free_ports, tq_within
from tests.support.certificates import Signer
from tq import App, Client, ConfigError, InvalidRequest, Unauthenticated
from tq.auth import passwords
from tq.broker.authn.admin_key_file import read_admin_keys
from tq.contrib import celery as compatible
from tq.contrib.celery_clients import create_client, get_broker_access
from tq.net.tls import ClientTls
from tq.protocol.addresses import with_access_of

PUNCTUATION = "a b:/?#[]@!$&'()*+,;=%41\"\\<>`|~"
KINDS = (
    "generated",
    "rotated",
    "before a rotation",
    "admin key",
    "second admin key",
    "login token",
    "chosen",
    "chosen with punctuation",
    "chosen with Unicode",
    "chosen and long",
    "chosen, before a rotation",
    "chosen, before a rotation to a chosen one",
    "chosen in a rotation",
    "generated in a rotation of a chosen one",
)


class Cluster:
    """A broker that requires keys, with a web server. ``keys`` has a key of each kind."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.folder, signer = sandbox.folder, Signer(sandbox.folder)
        for name in ("first", "second"):
            tq_within("keys", "new", str(self.folder / name)).check_returncode()
        admin_keys = [(self.folder / name).read_text().strip() for name in ("first", "second")]
        auth = {"required": "true", "admin_key_file": str(self.write("\n".join(admin_keys), "admin.key"))}
        self.broker = sandbox.broker({"auth": auth, "tls": signer.section("127.0.0.1", clients="both")})
        self.broker.start_ready()
        self.address, self.ca = self.broker.address, ClientTls(signer.ca_file).format_url_ca()
        self.grpc = f"127.0.0.1:{find_free_ports(1)[0]}"
        self.web = WebServer(sandbox, self.address, "--grpc", self.grpc)
        self.web.start()
        self.admin_key = admin_keys[0]
        self.admin = admin = Client(self.address, api_key=self.admin_key)

        def create(name: str, secret: str | None = None) -> str:
            return str(admin.create_key(name, "admin", key=secret and f"{name}:{secret}").key)

        keys = {
            "generated": create("generated"),
            "before a rotation": create("rotated"),
            "rotated": admin.rotate_key("rotated").key,
            "admin key": admin_keys[0],
            "second admin key": admin_keys[1],
            "login token": admin.log_in(),
            "chosen": create("ada", "correct-horse-battery"),
            "chosen with punctuation": create("ci @ a/b,c", PUNCTUATION),
            "chosen with Unicode": create("zoë", "pässwörd-密码-🔑-12"),
            "chosen and long": create("long", "é" * passwords.SECRET_CHARS_MAX),
            "chosen, before a rotation": (replaced := create("old", "the-first-secret")),
            "generated in a rotation of a chosen one": admin.rotate_key(replaced).key,
            "chosen, before a rotation to a chosen one": create("twice", "the-first-secret"),
            "chosen in a rotation": admin.rotate_key("twice", secret="twice:the-second-secret").key,
        }
        self.keys: dict[str, Any] = keys

    def write(self, text: str, name: str = "client.key", encoding: str = "utf-8") -> Path:
        (self.folder / name).touch(0o600)
        (self.folder / name).write_bytes(text.encode(encoding))
        return self.folder / name

    def url(self, key: str, *, is_split: bool = True) -> str:
        """Return a connection URL. With ``is_split``, a chosen secret's name is the URL's user name."""
        name, secret = key.split(":", 1) if is_split and ":" in key else ("", key)
        return f"tqs://{quote(name, safe='')}:{quote(secret, safe='')}@{self.address}?ca={self.ca}"


@pytest.fixture(scope="module")
def cluster(shared_sandbox: Sandbox) -> Iterator[Cluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(passwords, "ROUNDS", 4)
        started = Cluster(shared_sandbox)
        with started.admin:
            yield started


def use(client: Client) -> bool:
    with client:
        return bool(client.list_keys())


def use_variable(cluster: Cluster, name: str, value: object) -> bool:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TQ_BROKERS", cluster.address)
        patch.setenv(name, str(value))
        return use(Client())


def use_command(cluster: Cluster, *options: str, **environ: str) -> bool:
    return tq_within("keys", *options, **{"TQ_BROKERS": cluster.address} | environ).returncode == 0


def bearer(key: str) -> str:
    return f"Bearer {key}".encode().decode("latin-1")  # Like curl, send UTF-8.


def sign_in(cluster: Cluster, key: str) -> Any:
    form = urlencode({"key": key}).encode()
    return cluster.web.request("POST", "//login", body=form, Content_Type="application/x-www-form-urlencoded")


def get_cookie(cluster: Cluster, key: str) -> str:
    return str(sign_in(cluster, key).headers.get("set-cookie", "").partition(";")[0])


def use_header_and_cookie(cluster: Cluster, key: str) -> bool:
    """Send the key together with the login of a user who may not list keys."""
    if "viewer" not in cluster.keys:
        cluster.keys["viewer"] = cluster.admin.create_key("viewer", "viewer").key
    cookie = get_cookie(cluster, cluster.keys["viewer"])
    return cluster.web.request("GET", "/keys", Authorization=bearer(key), Cookie=cookie).status == 200


def use_grpc(cluster: Cluster, key: str) -> bool:
    header = ("authorization", f"Bearer {key}") if key.isascii() else ("authorization-bin", f"Bearer {key}".encode())
    with grpc.insecure_channel(cluster.grpc) as channel:
        call = channel.unary_unary("/tq.v1.Tq/ListQueues").future(b"", 60, [header], wait_for_ready=True)
        return call.code() == grpc.StatusCode.OK


def use_metrics(cluster: Cluster, key: str) -> bool:
    connection = http.client.HTTPConnection(cluster.broker.metrics_address, timeout=60)
    try:
        connection.request("GET", "/metrics", headers={"Authorization": bearer(key)})
        return connection.getresponse().status == 200
    finally:
        connection.close()


def use_celery(broker: str, backend: str | None = None, **settings: Any) -> bool:
    """Connect as Celery's transport, its result backend and ``tq worker --celery`` do."""
    with Celery(broker=broker, backend=backend or broker, set_as_current=False, **settings) as app:
        with app.connection() as connection:
            transport = connection.transport.create_client()
        brokers, access = get_broker_access(app.conf)
        backend_client = create_client(app.backend.url, app.backend._options)
        return all([use(transport), use(backend_client), use(Client(brokers, **access))])


def use_app(app: App) -> bool:
    with app:
        return bool(app.client.list_keys())


PLACES: dict[str, Callable[[Cluster, str], bool]] = {
    "metrics": use_metrics,  # This comes first, so that no connection has had a chosen secret checked.
    "api_key": lambda c, key: use(Client(c.address, api_key=key)),
    "SecretStr": lambda c, key: use(Client(c.address, api_key=SecretStr(key))),
    "file": lambda c, key: use(Client(c.address, api_key=c.write(f"{key}\n"))),
    "file from Windows": lambda c, key: use(Client(c.address, api_key=c.write(f"{key}\r\n", encoding="utf-16"))),
    "TQ_API_KEY": lambda c, key: use_variable(c, "TQ_API_KEY", key),
    "TQ_API_KEY in quotes": lambda c, key: use_variable(c, "TQ_API_KEY", f'"{key}"'),
    "TQ_API_KEY with white space": lambda c, key: use_variable(c, "TQ_API_KEY", f" {key}\n"),
    "TQ_API_KEY_FILE": lambda c, key: use_variable(c, "TQ_API_KEY_FILE", c.write(key)),
    "URL": lambda c, key: use(Client(c.url(key))),
    "URL without a user name": lambda c, key: use(Client(c.url(key, is_split=False))),
    "URL with an uppercase scheme": lambda c, key: use(Client(c.url(key).replace("tqs", "TQS", 1))),
    "URL of another address": lambda c, key: use(Client(with_access_of(c.url(key), c.address))),
    "TQ_BROKERS": lambda c, key: use_variable(c, "TQ_BROKERS", c.url(key)),
    "App": lambda c, key: use_app(App(c.url(key))),
    "--api-key": lambda c, key: use_command(c, "--api-key", key),
    "--api-key-file": lambda c, key: use_command(c, "--api-key-file", str(c.write(key))),
    "--brokers": lambda c, key: use_command(c, "--brokers", c.url(key)),
    "HTTP": lambda c, key: c.web.request("GET", "/keys", Authorization=bearer(key)).status == 200,
    "HTTP with a cookie": use_header_and_cookie,
    "gRPC": use_grpc,
    "sign-in form": lambda c, key: c.web.request("GET", "/keys", Cookie=get_cookie(c, key)).status == 200,
    "Celery's URLs": lambda c, key: use_celery(c.url(key)),
    "Celery's URLs without a user name": lambda c, key: use_celery(c.url(key, is_split=False)),
    "Celery's backend, inherited": lambda c, key: use_celery(c.url(key), f"tqs://{c.address}"),
    "Celery's options": lambda c, key: use_celery(f"tq://{c.address}", broker_transport_options={"api_key": key}),
    "the Celery-compatible API": lambda c, key: use_app(compatible.Celery(broker=c.url(key)).tq),
}


@pytest.mark.parametrize("place", PLACES)
def test_every_kind_of_key_is_accepted(cluster: Cluster, place: str) -> None:
    # A token that could sign in would renew itself forever.
    kinds = [kind for kind in KINDS if (kind, place) != ("login token", "sign-in form")]
    assert [kind for kind in kinds if not PLACES[place](cluster, cluster.keys[kind])] == []


@pytest.mark.parametrize("user", ["celery", "generated", "ada"])
def test_celery_url_may_have_a_user_name_before_a_whole_key(cluster: Cluster, user: str) -> None:
    def url(key: str) -> str:
        return cluster.url(key, is_split=False).replace("://", f"://{user}", 1)

    assert use_celery(url(cluster.keys["chosen"]))
    with pytest.raises(Unauthenticated):
        use_celery(url("ada:another-long-secret"))


@pytest.mark.parametrize("place", ["metrics", "HTTP", "HTTP with a cookie", "gRPC", "sign-in form", "--api-key"])
def test_wrong_chosen_secret_is_rejected(cluster: Cluster, place: str) -> None:
    assert PLACES[place](cluster, cluster.keys["chosen"])
    assert not PLACES[place](cluster, cluster.keys["chosen"] + "!")


def test_chosen_secret_can_be_created_repeatedly_rotated_and_revoked(cluster: Cluster) -> None:
    def run(*arguments: str) -> Any:
        return tq_within("keys", *arguments, brokers=cluster.address, TQ_API_KEY=cluster.admin_key)

    secret = f"shop:{PUNCTUATION}"
    file = cluster.write(secret, "shop.key")
    create = ("create", "--name=shop", "--role=admin", "--expires=1d", f"--key-file={file}", "--output=json")
    assert json.loads(run(*create).stdout)["id"] == json.loads(run(*create).stdout)["id"]
    assert run(*create, "--rate=5").returncode == 1
    assert run(*create, f"--key-file={cluster.write('shop:another-secret')}").returncode == 1

    run("rotate", secret, f"--key-file={file}").check_returncode()
    assert file.read_text().startswith("tq_")
    assert use(Client(cluster.address, api_key=file))
    assert use_metrics(cluster, secret)
    run("revoke", secret, "--yes").check_returncode()
    assert not use_metrics(cluster, secret)
    with pytest.raises(Unauthenticated):
        use(Client(cluster.address, api_key=secret))


def test_file_of_an_interrupted_rotation_still_has_the_chosen_secret(cluster: Cluster) -> None:
    with Client(cluster.address, api_key=cluster.write(f"{cluster.keys['chosen']}\n{cluster.admin_key}\n")) as client:
        assert client.who_am_i().name == "ada"


def test_white_space_at_the_end_can_be_part_of_a_secret(cluster: Cluster) -> None:
    assert use(Client(cluster.address, api_key=cluster.admin.create_key("b", "admin", key="b:twelve-characters\n").key))


@pytest.mark.parametrize("form", ["{}", '"{}"', "TQ_BROKERS={}\n"])
def test_url_in_place_of_a_key_is_named(cluster: Cluster, form: str) -> None:
    text = form.format(cluster.url(cluster.admin_key))
    for key in (text, cluster.write(text)):
        with pytest.raises(InvalidRequest, match="URL"):
            Client(cluster.address, api_key=key)
    assert b"URL" in sign_in(cluster, text).body
    assert b"URL" in cluster.web.request("GET", "/keys", Authorization=bearer(text.strip())).body


def test_admin_key_file_explains_that_it_needs_a_generated_key(cluster: Cluster) -> None:
    with pytest.raises(ConfigError, match="tq keys new"):
        read_admin_keys(str(cluster.write(cluster.keys["chosen"])))
