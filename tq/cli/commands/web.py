"""``tq web``: serve the web UI and the HTTP API in a separate process."""

import socket
from pathlib import Path
from typing import Annotated

import typer

from tq import limits
from tq.cli.base import Brokers, get_env
from tq.cli.console import print_message
from tq.cli.options import shared
from tq.errors import ConfigError
lazy from tq.client.base import brokers_default
lazy from tq.config import HttpSection, parse_address, split_commas
lazy from tq.net.embedded.directory import check_queue
lazy from tq.net.embedded.foreign_queue import forbid_on_foreign_queue
lazy from tq.net.embedded.shared_broker import block_on, get_broker
lazy from tq.observability import log_setup
lazy from tq.protocol.addresses import is_embedded, parse, parse_userinfo
lazy from tq.util.queue_directory import ADMIN_KEY
lazy from tq.web.server import Settings, main

DEFAULT_ADDRESS = f"127.0.0.1:{limits.PORT_HTTP}"


def web(
    context: typer.Context,
    brokers: Brokers = None,
    listen: Annotated[
        str,
        typer.Option(
            "--listen",
            metavar="HOST:PORT",
            help="Address to serve the web UI and the HTTP API on. Pass an empty string to serve only gRPC.",
        ),
    ] = DEFAULT_ADDRESS,
    host: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="NAME",
            help="Host name that clients may use in URLs to reach this server. Can be repeated.",
        ),
    ] = None,
    origin: Annotated[
        list[str] | None,
        typer.Option(
            "--origin", metavar="URL", help="Origin that may call the API from a browser (CORS). Can be repeated."
        ),
    ] = None,
    path_prefix: Annotated[
        str,
        typer.Option(
            "--path-prefix",
            metavar="PATH",
            help="URL path prefix under which a reverse proxy exposes this server, such as /tq.",
        ),
    ] = "",
    proxy: Annotated[
        list[str] | None,
        typer.Option(
            "--proxy",
            metavar="ADDRESS",
            help="Address or network of a trusted reverse proxy, such as 10.0.0.0/8. Can be repeated.",
        ),
    ] = None,
    log_url: Annotated[
        str,
        typer.Option(
            "--log-url",
            metavar="URL",
            help="URL template for links from the web UI to your logs. It can contain {id}, {worker}, {time} and "
            "{time_ms}.",
        ),
    ] = "",
    cert_file: Annotated[
        Path | None, typer.Option("--cert-file", metavar="FILE", help="TLS certificate for HTTPS, in PEM format.")
    ] = None,
    key_file: Annotated[
        Path | None, typer.Option("--key-file", metavar="FILE", help="Private key for --cert-file, in PEM format.")
    ] = None,
    grpc: Annotated[
        str | None,
        typer.Option(
            "--grpc", metavar="HOST:PORT", help="Address to serve the gRPC API on. Requires the grpcio package."
        ),
    ] = None,
    grpc_cert_file: Annotated[
        Path | None, typer.Option("--grpc-cert-file", metavar="FILE", help="TLS certificate for gRPC, in PEM format.")
    ] = None,
    grpc_key_file: Annotated[
        Path | None,
        typer.Option("--grpc-key-file", metavar="FILE", help="Private key for --grpc-cert-file, in PEM format."),
    ] = None,
    inherited: Annotated[
        list[int] | None,
        typer.Option("--inherited", hidden=True, help="File descriptor of an inherited listening socket."),
    ] = None,
    cluster: Annotated[str | None, typer.Option("--cluster", hidden=True, help="Prefix of the cluster ID.")] = None,
    parent: Annotated[
        int | None,
        typer.Option("--parent", hidden=True, help="File descriptor of a pipe. The server exits when the pipe closes."),
    ] = None,
    idle: Annotated[
        float | None, typer.Option("--idle", hidden=True, help="Exit after this many seconds without a request.")
    ] = None,
    log_level: shared.LogLevel = "info",
    log_format: shared.LogFormat = "text",
) -> None:
    """Serve the web UI and the HTTP API until the process receives SIGTERM or you press Ctrl-C.

    If the brokers require authentication, each request must include an API key. If you pass --api-key-file, that key is
    used for every request that has no key of its own. A key in the broker address or the environment is never used.

    Example: tq web --brokers broker1:7379,broker2:7379 --host tq.example
    """
    if log_format == "json":
        log_setup.redirect_output_to_json()
    cert, key = _check_tls_files(cert_file, key_file, "--cert-file and --key-file") or (None, None)
    grpc_pair = _check_tls_files(grpc_cert_file, grpc_key_file, "--grpc-cert-file and --grpc-key-file")
    if not (listen or grpc or inherited):
        raise typer.BadParameter(
            "the address is empty and --grpc is not set, so there is nothing to serve", param_hint="--listen"
        )
    log_setup.configure(log_level, log_format)
    try:
        http = HttpSection(
            hosts=",".join(host or []),
            origins=",".join(origin or []),
            path_prefix=path_prefix,
            proxies=",".join(proxy or []),
            log_url=log_url,
        )
    except ValueError as error:
        raise ConfigError(str(error)) from None
    access = get_env(context).access
    settings = Settings(
        brokers=brokers,
        ca_file=access.get("ca_file"),
        hosts=http.host_names,
        visitor_key=access.get("api_key"),
        idle_s=idle,
        cert_file=cert,
        key_file=key,
        insecure=access.get("insecure", False),
        parent_pipe=parent,
        grpc=(grpc, grpc_pair) if grpc else None,
        path_prefix=http.path_prefix,
        log_url=http.log_url,
        cluster=cluster,
        origins=split_commas(http.origins),
        proxies=split_commas(http.proxies),
        admin_key_path=_open_embedded_queue(brokers, has_visitor_key=access.get("api_key") is not None),
    )
    if parse_userinfo(brokers or "") and settings.visitor_key is None:
        print_message(
            "The API key in the broker address is not used. Each visitor signs in with their own key. To apply one "
            "key to all anonymous visitors, pass --api-key-file"
        )
    if inherited:  # The parent broker opened these sockets and keeps them open.
        listeners = [socket.socket(fileno=number) for number in inherited]
    elif listen:
        listeners = [_open_listener(listen)]
        print_message(f"http{'s' if cert_file else ''}://{listen}")
    else:
        listeners = []
    if settings.admin_key_path is not None:
        print_message(f"Sign in with the API key in {settings.admin_key_path}")
    raise typer.Exit(main(settings, listeners))


def _open_embedded_queue(brokers: str | None, *, has_visitor_key: bool) -> str | None:
    """Start an embedded queue's broker, and return the path of its admin key. Return None for other addresses."""
    if not is_embedded(address := parse(brokers or brokers_default())[0][0]):
        return None
    if has_visitor_key:
        raise ConfigError(
            "--api-key-file would open this embedded queue to every user of the machine. Omit it, and sign in instead"
        )
    check_queue(address)
    forbid_on_foreign_queue(address, "serve its web UI")
    broker = get_broker(address)
    block_on(broker.wait_until_ready())
    return broker.directory.path(ADMIN_KEY)


def _check_tls_files(cert_file: Path | None, key_file: Path | None, options: str) -> tuple[str, str] | None:
    """Return the certificate and key paths, or None if neither is set. Raises ``BadParameter`` if only one is."""
    if cert_file is None and key_file is None:
        return None
    if cert_file is None or key_file is None:
        raise typer.BadParameter("these options must be used together", param_hint=options)
    return str(cert_file), str(key_file)


def _open_listener(address: str) -> socket.socket:
    """Listen on ``address``. Raises ``ConfigError`` if it is invalid or unavailable."""
    try:
        host, port = parse_address("--listen", address)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    try:
        return socket.create_server(
            (host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET, backlog=limits.BACKLOG
        )
    except OSError as error:
        raise ConfigError(
            f"cannot listen on {address}: {error.strerror}. Choose another address with --listen"
        ) from error
