"""``tq web``: the web UI and the HTTP API, as a process of their own."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Annotated

import typer

from tq import limits
from tq.cli.base import Brokers, reports_errors, world
from tq.cli.known import LOG_FORMATS, LOG_LEVELS
from tq.cli.out import say
from tq.errors import ConfigError

LISTEN = f"127.0.0.1:{limits.PORT_HTTP}"


def add(app: typer.Typer) -> None:
    app.command("web", short_help="Serve the web UI and the HTTP API.")(web)


@reports_errors
def web(
    context: typer.Context,
    brokers: Brokers = None,
    listen: Annotated[
        str, typer.Option("--listen", metavar="HOST:PORT", help="Address for browsers and programs; empty: none.")
    ] = LISTEN,
    host: Annotated[
        list[str] | None,
        typer.Option("--host", metavar="NAME", help="Name of this server in URLs; may be repeated."),
    ] = None,
    origin: Annotated[
        list[str] | None,
        typer.Option("--origin", metavar="URL", help="Site whose scripts may use the API; may be repeated."),
    ] = None,
    path_prefix: Annotated[
        str, typer.Option("--path-prefix", metavar="PATH", help="Path below which a proxy serves it, such as /tq.")
    ] = "",
    proxy: Annotated[
        list[str] | None,
        typer.Option("--proxy", metavar="ADDRESS", help="Proxy before it, as 10.0.0.0/8; may be repeated."),
    ] = None,
    log_url: Annotated[
        str,
        typer.Option("--log-url", metavar="URL", help="URL of your logs, with {id}, {worker}, {time} or {time_ms}."),
    ] = "",
    cert_file: Annotated[
        Path | None, typer.Option("--cert-file", metavar="FILE", help="Certificate for HTTPS, PEM.")
    ] = None,
    key_file: Annotated[Path | None, typer.Option("--key-file", metavar="FILE", help="Its private key, PEM.")] = None,
    grpc: Annotated[
        str | None, typer.Option("--grpc", metavar="HOST:PORT", help="Address for gRPC. Requires grpcio.")
    ] = None,
    grpc_cert_file: Annotated[
        Path | None, typer.Option("--grpc-cert-file", metavar="FILE", help="Certificate for gRPC over TLS, PEM.")
    ] = None,
    grpc_key_file: Annotated[
        Path | None, typer.Option("--grpc-key-file", metavar="FILE", help="Its private key, PEM.")
    ] = None,
    inherited: Annotated[
        list[int] | None, typer.Option("--inherited", hidden=True, help="Descriptor of a socket that listens.")
    ] = None,
    cluster: Annotated[str | None, typer.Option("--cluster", hidden=True, help="First digits of its id.")] = None,
    parent: Annotated[
        int | None, typer.Option("--parent", hidden=True, help="Descriptor of a pipe whose end ends it.")
    ] = None,
    idle: Annotated[
        float | None, typer.Option("--idle", hidden=True, help="Seconds without a request after which it ends.")
    ] = None,
    log_level: Annotated[
        str,
        typer.Option("--log-level", metavar="LEVEL", help="debug, info, warning or error.", autocompletion=LOG_LEVELS),
    ] = "info",
    log_format: Annotated[
        str, typer.Option("--log-format", metavar="text|json", help="Format of the log.", autocompletion=LOG_FORMATS)
    ] = "text",
) -> None:
    """Serve the web UI and the HTTP API until SIGTERM or Ctrl-C.

    Where the brokers need a key, each request must have one. The key of --api-key-file
    is used for requests without.

    Example: tq web --brokers broker1:7379,broker2:7379 --host tq.example
    """
    from tq import logs
    from tq.config import HttpSection, split
    from tq.web.server import Settings, main

    if log_format == "json":
        logs.only_json()
    cert, key = _pair(cert_file, key_file, "--cert-file and --key-file") or (None, None)
    grpc_pair = _pair(grpc_cert_file, grpc_key_file, "--grpc-cert-file and --grpc-key-file")
    if not (listen or grpc or inherited):
        raise typer.BadParameter("it is empty, and there is no --grpc: nothing would be served", param_hint="--listen")
    logs.configure(log_level, log_format)
    try:
        http = HttpSection(
            hosts=",".join(host or []), origins=",".join(origin or []), path_prefix=path_prefix,
            proxies=",".join(proxy or []), log_url=log_url,
        )  # fmt: skip
    except ValueError as error:
        raise ConfigError(str(error)) from None
    access = world(context).access
    settings = Settings(
        brokers,
        access.get("ca_file"),
        http.names,
        access.get("api_key"),
        idle,
        cert,
        key,
        access.get("insecure", False),
        parent,
        (grpc, grpc_pair) if grpc else None,
        http.path_prefix,
        http.log_url,
        cluster,
        split(http.origins),
        split(http.proxies),
    )
    if inherited:  # by the broker that has started this, whose they stay
        listeners = [socket.socket(fileno=number) for number in inherited]
    elif listen:
        listeners = [_opened(listen)]
        say(f"http{'s' if cert_file else ''}://{listen}")
    else:
        listeners = []
    raise typer.Exit(main(settings, listeners))


def _pair(cert_file: Path | None, key_file: Path | None, options: str) -> tuple[str, str] | None:
    if cert_file is None and key_file is None:
        return None
    if cert_file is None or key_file is None:
        raise typer.BadParameter("give both, or none", param_hint=options)
    return str(cert_file), str(key_file)


def _opened(address: str) -> socket.socket:
    """Raises ConfigError: it cannot be used."""
    from tq.config import parse_address

    try:
        host, port = parse_address("--listen", address)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    try:
        return socket.create_server(
            (host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET, backlog=limits.BACKLOG
        )
    except OSError as error:
        raise ConfigError(f"--listen {address} cannot be used: {error.strerror}; name another one") from error
