"""Where a node listens, who can reach that, and what it asks for then.

What only this machine reaches may be open: then nobody needs a certificate or a key. As soon as others can, the nodes
talk over TLS or not at all, and clients do unless ``tls.clients`` says otherwise, which is told at each start.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from ipaddress import ip_address
from itertools import combinations
from typing import Any, Final

import attrs

from tq import limits
from tq.broker.authn import admin_key_file
from tq.broker.server.config_warnings import config_warnings
from tq.broker.server.tls import ClientTls, Warn, exposed_key_warnings, peer_contexts
from tq.config import HTTP_AUTO, WILDCARD_HOSTS, Config, parse_address
from tq.errors import ConfigError

UNIX_SOCKET_NAME: Final = "page.sock"
PLAINTEXT_WARNING: Final = (
    "this broker accepts unencrypted client connections from other machines, so tasks and API keys can be "
    "intercepted. Enable TLS with tls.clients"
)
AddressInfo = tuple[int, int, int, str, Any]
"""As ``socket.getaddrinfo`` has it."""


def open_listeners(field: str, address: str) -> list[socket.socket]:
    """Listening, non-blocking TCP sockets: one for each address that the name has on this machine.

    Raises:
        ConfigError: none can be used, or one is taken; says what to do.
    """
    found: list[socket.socket] = []
    absent: OSError | None = None  # /etc/hosts has ::1 for localhost also where there is no IPv6
    for family, kind, proto, _name, where in resolve(field, address):
        try:
            listener = socket.socket(family, kind, proto)
        except OSError as error:
            absent = error
            continue
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(where)
            listener.listen(limits.BACKLOG)
            listener.setblocking(False)
        except OSError as error:
            listener.close()
            if error.errno == errno.EADDRNOTAVAIL:
                absent = error
                continue
            for other in found:
                other.close()
            raise ConfigError(
                f'cannot listen on {field} = "{address}": {error.strerror}. Check whether another broker or program '
                "is using this port"
            ) from error
        found.append(listener)
    if not found:
        raise ConfigError(f'cannot listen on {field} = "{address}": it is not an address of this machine') from absent
    return found


def open_unix_listener(data_dir: str) -> socket.socket | None:
    """For the page of this node, which runs beside it: in its directory, which belongs to this process and is open to
    its owner alone. None: the path is too long for a socket, or has a comma, which stands between addresses."""
    path = os.path.join(os.path.abspath(data_dir), UNIX_SOCKET_NAME)
    if "," in path:
        return None
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with suppress(FileNotFoundError):
            os.unlink(path)  # of a process that was killed
        listener.bind(path)
    except OSError:
        listener.close()
        return None
    listener.listen(limits.BACKLOG)
    listener.setblocking(False)
    return listener


def close_unix_listener(listener: socket.socket) -> None:
    path = listener.getsockname()
    listener.close()
    with suppress(FileNotFoundError):
        os.unlink(path)


@cache
def resolve(field: str, address: str) -> Sequence[AddressInfo]:
    """What the name stands for, IPv4 first: clients that are given nothing dial 127.0.0.1. Raises ConfigError.

    Found out once, so that what was judged is what is opened.
    """
    host, port = parse_address(field, address)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        raise ConfigError(
            f'cannot resolve {field} = "{address}": {error.strerror}. Use an IP address or a host name that resolves'
        ) from error
    return tuple(sorted(set(found), key=lambda place: (place[0] != socket.AF_INET, str(place[4]))))


def is_exposed(field: str, address: str) -> bool:
    """Other machines may reach it. Raises ConfigError: no such host."""
    return not all(ip_address(str(place[4][0]).partition("%")[0]).is_loopback for place in resolve(field, address))


def _check_ports(config: Config) -> None:
    """Raises ConfigError: this node would be in its own way."""
    asked = {"node.listen": config.node.listen, "node.metrics_listen": config.node.metrics_listen}
    if len(config.cluster.peers) > 1:
        asked["node.peer_listen"] = config.node.peer_listen
    if config.http.listen != HTTP_AUTO:
        asked["http.listen"] = config.http.listen
    asked["grpc.listen"] = config.grpc.listen
    places = [(field, text, *parse_address(field, text)) for field, text in asked.items() if text]
    for (first, _text, host, port), (second, text, other, same) in combinations(places, 2):
        if port == same and (host == other or {host, other} & {*WILDCARD_HOSTS}):
            raise ConfigError(f'{second} = "{text}" uses the same port as {first}. Choose another port')


def resolve_auto_settings(config: Config) -> Config:
    """With what ``auto`` means here and now. Raises ConfigError: no such host; two of its addresses are one; clients
    need TLS, and there is no certificate."""
    _check_ports(config)
    clients_may_be_elsewhere = is_exposed("node.listen", config.node.listen)
    is_open = clients_may_be_elsewhere or is_exposed("node.metrics_listen", config.node.metrics_listen)
    is_open |= bool(config.http.listen) and is_exposed("http.listen", config.http.address)
    is_open |= bool(config.grpc.listen) and is_exposed("grpc.listen", config.grpc.listen)
    tls, auth = config.tls, config.auth
    if tls.clients == "auto":
        tls = attrs.evolve(tls, clients="true" if clients_may_be_elsewhere else "false")
    if auth.required == "auto" and is_open:
        auth = attrs.evolve(auth, required="true")
    try:
        return attrs.evolve(config, tls=tls, auth=auth)
    except ValueError as error:
        raise ConfigError(str(error)) from error


def check_config(config: Config, warn: Warn) -> None:
    """Whether a broker could listen as it shall, now that perhaps one does, and let in its admin. warn: hears
    what would be logged. Raises ConfigError."""
    is_alone = len(config.cluster.peers) <= 1
    for name in ("listen", "metrics_listen", "peer_listen"):
        if name == "peer_listen" and is_alone:
            continue
        try:
            for listener in open_listeners(f"node.{name}", getattr(config.node, name)):
                listener.close()
        except ConfigError as error:
            if getattr(error.__cause__, "errno", None) != errno.EADDRINUSE:  # by the broker that is to be restarted
                raise
    if not is_alone:
        check_peer_tls(config)
        if config.tls.is_enabled:
            peer_contexts(config.tls, warn)
    load_client_tls(resolve_auto_settings(config), warn)
    for warning in exposed_key_warnings(config.tls):
        warn(warning)
    admin_key_file.read_admin_keys(config.auth.admin_key_file)
    for doubt in config_warnings(config):
        warn(doubt)


def load_client_tls(config: Config, warn: Warn | None = None) -> ClientTls | None:
    """Of a configuration that is settled. None: clients come in plain text. warn: see ``ClientTls``. Raises
    ConfigError: the certificate cannot be used."""
    if config.tls.clients == "false":
        return None
    return ClientTls(config, allows_plaintext=config.tls.clients == "both", warn=warn)


def check_peer_tls(config: Config) -> None:
    """Raises ConfigError: other machines reach the port of the nodes, and anybody there could read what they say."""
    if not config.tls.is_enabled and is_exposed("node.peer_listen", config.node.peer_listen):
        raise ConfigError(
            f'node.peer_listen = "{config.node.peer_listen}" is reachable from other machines, so connections between '
            "nodes require TLS. Create certificates with `tq certs issue`, and set ca_file, cert_file and key_file "
            "in the [tls] section"
        )
