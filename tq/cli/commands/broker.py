"""``tq broker``: run one node."""

import os
from typing import Annotated

import typer

from tq import portability
from tq.cli.console import print_message
from tq.cli.options import completion, shared
from tq.cli.startup import permanent_imports


def run(
    config: shared.ConfigFile = None,
    listen: Annotated[
        str | None,
        typer.Option(
            "--listen",
            metavar="HOST:PORT",
            help="Address to listen on for clients and workers. Overrides the node.listen setting.",
        ),
    ] = None,
    data_dir: Annotated[
        str | None,
        typer.Option(
            "--data-dir",
            metavar="FOLDER",
            help="Directory in which the broker stores its data. Overrides the node.data_dir setting.",
        ),
    ] = None,
    log_level: Annotated[
        str | None,
        typer.Option(
            "--log-level",
            metavar="LEVEL",
            help="Minimum log level: debug, info, warning or error. Overrides the log.level setting.",
            autocompletion=completion.LOG_LEVELS,
        ),
    ] = None,
    log_format: Annotated[
        str | None,
        typer.Option(
            "--log-format",
            metavar="text|json",
            help="Log format. Overrides the log.format setting.",
            autocompletion=completion.LOG_FORMATS,
        ),
    ] = None,
    is_new_cluster: Annotated[
        bool,
        typer.Option(
            "--new-cluster",
            help="Create a cluster although cluster.bootstrap is false. Pass it to each node, at its first start only.",
        ),
    ] = False,
) -> None:
    """Run a broker until it receives SIGTERM or you press Ctrl-C.

    A broker stores tasks and assigns them to workers. Each node of a cluster runs one broker.

    The broker also serves metrics and the web UI. To change their addresses, set node.metrics_listen and http.listen in
    the configuration file, or the environment variables TQ_NODE__METRICS_LISTEN and TQ_HTTP__LISTEN.

    Example: tq broker --config n1.toml --new-cluster

    Example: tq broker --config n1.toml
    """
    portability.require_unix("`tq broker`")
    portability.require_64_bits("`tq broker`")
    with permanent_imports():
        from tq.config import describe_ignored_variables, load
        from tq.errors import ConfigError
        from tq.model import cbor
        from tq.observability import log_setup

    if not cbor.HAS_STRICT_DECODER:  # This node would accept tasks that the other nodes reject.
        raise ConfigError("cannot start a broker: cbor2 is too old. Run `pip install 'cbor2>=6.3,<7'`")
    flags = {"node.listen": listen, "node.data_dir": data_dir, "log.level": log_level, "log.format": log_format}
    # Switch to JSON before loading the configuration if possible, so that errors in it are logged as JSON too.
    if "json" in (log_format, os.environ.get("TQ_LOG__FORMAT")):
        log_setup.redirect_output_to_json()
    loaded = load(config, os.environ, flags)
    if loaded.config.log.format == "json":  # The file may be what selects JSON. Switching twice is harmless.
        log_setup.redirect_output_to_json()
    for text in (*loaded.warnings, *describe_ignored_variables(os.environ)):
        print_message(text)
    with permanent_imports():
        from tq.broker.run import main, permit_new_cluster

    if is_new_cluster:
        permit_new_cluster(loaded.config)
    raise typer.Exit(main(loaded.config))
