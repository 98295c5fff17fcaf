"""``tq config``: create, validate and show a broker's configuration."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated

import attrs
import typer

from tq.cli.base import EXIT_USAGE, Format, Output, Verbose, fail, get_env
from tq.cli.console import echo, print_message
from tq.cli.numbers import check_cluster_size, make_integer_parser
from tq.cli.options import completion
from tq.cli.options.payload import BYTE_ORDER_MARKS
from tq.cli.options.shared import ConfigFile
from tq.cli.output import render
from tq.errors import ConfigError
from tq.util.shell_quote import command
lazy from tq.broker.server import addresses
lazy from tq.cli.commands import certs, config_init
lazy from tq.cli.commands.config_init import Machine
lazy from tq.cli.provisioning import node_files
lazy from tq.config import (
    CLUSTER_SIZES,
    Config,
    PeerEntry,
    as_tree,
    describe_ignored_variables,
    describe_setting,
    load,
    read_secret,
)
lazy from tq.system import RealRandom

DEFAULT_NAME = "tq"
PORT_MAX = 65_532
COLUMNS = ("key", "value", "origin", "what")


def new_group() -> typer.Typer:
    group = typer.Typer(
        help="Create, validate and show a broker's configuration.\n\nExample: tq config init",
        no_args_is_help=True,
        rich_markup_mode=None,
    )
    group.command("init", short_help="Create configuration files for a node or a cluster.")(init)
    group.command("check", short_help="Validate a broker's configuration.")(check)
    group.command("show", short_help="Show every setting's value and source.")(show_all)
    return group


def init(
    context: typer.Context,
    folder: Annotated[
        Path,
        typer.Argument(
            metavar="FOLDER", help="Directory to write the files to. [default: current directory]", show_default=False
        ),
    ] = Path(),
    nodes: Annotated[
        int,
        typer.Option(
            "--nodes",
            metavar="N",
            parser=make_integer_parser(),
            help="Number of nodes to configure on this machine: 1, 3, 5 or 7.",
        ),
    ] = 1,
    name: Annotated[
        str | None,
        typer.Option("--name", metavar="NAME", help=f"Human-readable name of the cluster. [default: {DEFAULT_NAME}]"),
    ] = None,
    host: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="HOST[:PORT]",
            help="Host name that clients and other nodes use to reach a node. Repeat it for each node. If you give "
            "a PORT for clients, the node also uses the next three ports.",
        ),
    ] = None,
    future_hosts: Annotated[
        list[str] | None,
        typer.Option(
            "--later",
            metavar="HOST",
            help="Host name of a node that you may add later, to include in the certificates. Can be repeated.",
        ),
    ] = None,
    single_node_file: Annotated[
        Path | None,
        typer.Option(
            "--from",
            metavar="FILE",
            help="Configuration file of an existing single node to expand into a cluster. That node becomes the "
            "first --host and keeps its data.",
            autocompletion=completion.complete_files,
        ),
    ] = None,
    is_adding: Annotated[
        bool,
        typer.Option(
            "--add", help="Configure the --host machines as new nodes of the cluster whose files are already in FOLDER."
        ),
    ] = False,
) -> None:
    """Create configuration files for a single node or a cluster.

    Without --host, the files are for nodes that run on this machine. A cluster also gets a shared secret.

    With --host, the command creates a directory for each machine. It contains the configuration, TLS certificates, the
    cluster secret and an admin API key. Use --add later to create directories for additional nodes. Existing files are
    never overwritten.

    Example: tq config init

    Example: tq config init cluster --nodes 3

    Example: tq config init cluster --host broker1 --host broker2 --host broker3

    Example: tq config init cluster --add --host broker4 --host broker5

    Example: tq config init new --from broker.toml --host a --host b --host c
    """
    check_cluster_size(nodes, [size for size in CLUSTER_SIZES if size])  # 0 is for a configuration without peers.
    if name is not None:
        completion.check_name("--name", name)
    if host:
        if nodes != 1:
            raise typer.BadParameter(
                "this option cannot be combined with --host, which creates one node per host", param_hint="--nodes"
            )
        if is_adding and single_node_file is not None:
            raise typer.BadParameter(
                "this option cannot be combined with --from. Use --add to extend a cluster, or --from to expand a "
                "single node",
                param_hint="--add",
            )
        _init_machines(context, folder, host, name, single_node_file, future_hosts or [], is_adding=is_adding)
        return
    if is_adding or single_node_file is not None:
        raise typer.BadParameter(
            "this option requires a --host for each node", param_hint="--add" if is_adding else "--from"
        )
    _init_local_nodes(folder, nodes, name or DEFAULT_NAME)


def _init_local_nodes(folder: Path, nodes: int, name: str) -> None:

    local_nodes = node_files.plan_local_nodes(nodes)
    existing = [node.file for node in local_nodes if os.path.exists(folder / node.file)]
    if existing:
        fail(f"{folder / existing[0]} already exists, so nothing was written. Choose another directory", EXIT_USAGE)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if nodes > 1:
            node_files.write_secret(folder, RealRandom().bytes(node_files.SECRET_BYTES).hex())
        for node in local_nodes:
            text = node_files.render_config(node, local_nodes, name)
            (folder / node.file).write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"cannot access {error.filename}: {error.strerror}") from error
    for node in local_nodes:
        load(folder / node.file, {})  # Check that the written file is valid without any environment variables.
        echo(command("tq broker --config {} --new-cluster", folder / node.file))
    addresses = ",".join(node.listen for node in local_nodes)
    print_message(
        "wrote the configuration. Start "
        f"{'the broker with the command' if nodes == 1 else 'each broker in its own terminal with the commands'} "
        "above. Omit `--new-cluster` from later starts"
    )
    if nodes > 1:
        print_message(f"then run `export TQ_BROKERS={addresses}` so that clients and workers can find the cluster")


def _parse_machine(text: str) -> Machine:
    """Parse ``HOST``, ``HOST:PORT`` or ``[IPV6]:PORT``."""
    host, colon, port = text.rpartition(":")
    # There is no port. Any colons belong to an IPv6 address without brackets.
    if not colon or (":" in host and not host.endswith("]")):
        certs.check_host(text)
        return Machine(text)
    certs.check_host(host.strip("[]"))
    if not port.isascii() or not port.isdigit() or not 0 < int(port) <= PORT_MAX:
        raise typer.BadParameter(
            f"the port in {text!r} must be from 1 to {PORT_MAX}, because the node also uses the next three ports",
            param_hint="--host",
        )
    return Machine(host.strip("[]"), int(port))


def _init_machines(
    context: typer.Context,
    folder: Path,
    hosts: list[str],
    requested_name: str | None,
    single_node_file: Path | None,
    future_hosts: list[str],
    *,
    is_adding: bool,
) -> None:
    """Write a directory of configuration files for each host, and print what the user should do next.

    This handles three cases: creating a cluster, adding nodes to a cluster, and expanding a single node into a cluster.

    Args:
        requested_name: The value of ``--name``, if any. An existing cluster or single node keeps its name.
        single_node_file: The configuration of an existing single node that becomes the first host.
        future_hosts: Additional host names to include in the certificates.
        is_adding: Add the hosts to the existing cluster whose files are in ``folder``.
    """
    machines = [_parse_machine(host) for host in hosts]
    for future_host in future_hosts:
        certs.check_host(future_host)
    if single_node_file is not None:
        machines[0] = _adopt_single_node(machines[0], hosts[0], single_node_file)
    first_config = machines[0].existing_config
    name = (requested_name or DEFAULT_NAME) if first_config is None else first_config.config.cluster.name
    names = [machine.name for machine in machines]
    if not is_adding and (len(hosts) not in CLUSTER_SIZES or len(set(names)) < len(names)):
        raise typer.BadParameter(
            f"a cluster needs 1, 3, 5 or 7 different hosts, but got {', '.join(hosts)}", param_hint="--host"
        )
    # The module that creates certificates is imported late, because it needs the optional `cryptography` package.
    authority = certs.import_certificate_authority()
    _check_unused(folder, names, is_adding=is_adding)
    now_s = get_env(context).now()
    try:
        # Added nodes reuse the existing cluster's certificate authority, secret and admin key.
        if is_adding:
            shared = config_init.read_shared_config(folder, authority)
        else:
            folder.mkdir(parents=True, exist_ok=True)
            shared = config_init.create_shared_config(name, authority, RealRandom(), now_s, first_config)
            config_init.write_ca(folder, shared.ca)
        written = config_init.write_node_dirs(folder, machines, shared, authority, now_s, future_hosts)
    except OSError as error:
        raise ConfigError(f"cannot access {error.filename}: {error.strerror}") from error
    for file in written:
        load(file, {})  # Check that the written file is valid without any environment variables.
        echo(str(file))
    if requested_name not in (None, shared.name):
        print_message(
            f"ignored --name {requested_name}, because the new nodes must use the existing cluster's name, "
            f"{shared.name}"
        )
    if is_adding:
        _print_added_node_steps(shared.peers, names)
    elif first_config is not None:
        _print_expansion_steps(machines[0], single_node_file, written[0], names[1:])
    else:
        _print_new_cluster_steps(folder, machines)


def _adopt_single_node(machine: Machine, host: str, file: Path) -> Machine:
    """Return ``machine``, which was given as ``host``, with the existing node's configuration from ``file``."""
    config = node_files.load_single_node(file)
    machine = attrs.evolve(machine, existing_config=config, existing_hash=node_files.hash_file(file))
    client_port, _peer_port, _metrics_port = machine.ports
    if machine.port not in (None, client_port):
        raise typer.BadParameter(
            f"{host!r} must use port {client_port}, because the existing node's clients connect to that port",
            param_hint="--host",
        )
    return machine


def _check_unused(folder: Path, names: list[str], *, is_adding: bool) -> None:
    """Exit if a node's directory, or a new cluster's certificate authority, would overwrite something."""
    ca_files = () if is_adding else (config_init.CA_KEY_FILE, config_init.CA_CERT_FILE)
    existing = [file for file in (*ca_files, *names) if os.path.exists(folder / file)]
    if existing:
        advice = "Copy it to its machine, or delete it and try again" if is_adding else "Choose another directory"
        fail(f"{folder / existing[0]} already exists, so nothing was written. {advice}", EXIT_USAGE)


def _print_added_node_steps(existing_peers: Sequence[PeerEntry], new_names: list[str]) -> None:
    if len(existing_peers) == 1:
        print_message(
            f"{existing_peers[0].id} needs the same cluster.peers as the new nodes. Copy the list into its "
            "configuration and restart it before you continue"
        )
    print_message(
        "wrote the configuration. Install it with `deploy/install.sh nodes DIRECTORY...`, or copy each directory to "
        f"its machine and start the brokers there. Then run `{_format_add_command(new_names)}`"
    )


def _print_new_cluster_steps(folder: Path, machines: Sequence[Machine]) -> None:

    if all(machine.is_loopback for machine in machines):
        brokers = ",".join(f"tqs://{machine.format_address(machine.ports[0])}" for machine in machines)
        status_command = command(
            "tq cluster-status --brokers {} --ca-file {} --api-key-file {}",
            brokers,
            folder / config_init.CA_CERT_FILE,
            folder / machines[0].name / config_init.ADMIN_KEY_FILE,
        )
        print_message(
            "wrote the configuration. Run `tq broker --config FILE --new-cluster` for each file above, and omit that "
            f"option from later starts. Check the cluster with `{status_command}`"
        )
        return
    print_message(
        "wrote the configuration. Install it with `deploy/install.sh nodes --new-cluster DIRECTORY...`, or "
        "copy each directory to its machine and run `tq broker --config broker.toml --new-cluster` there. Omit that "
        "option from later starts"
    )
    print_message(
        f"store {folder / config_init.CA_KEY_FILE} securely, outside the cluster. Anyone who has it can issue "
        "certificates that nodes and clients trust"
    )


def _print_expansion_steps(machine: Machine, old_file: Path | None, new_file: Path, new_names: list[str]) -> None:
    assert machine.existing_config is not None
    node = machine.existing_config.config.node
    print_message(
        f"wrote the configuration. {node.id} keeps its data in {node.data_dir}. On {machine.host}, replace {old_file} "
        f"with the files in {new_file.parent} and restart the broker. Clients on that machine can connect without TLS "
        "or an API key until you set tls.clients and auth.required to true"
    )
    print_message(
        "next, copy the other directories to their machines and start the brokers there. `deploy/install.sh nodes "
        f"DIRECTORY...` performs both steps. Then run `{_format_add_command(new_names)}`"
    )
    print_message(
        "delete old VM snapshots of the first machine. A broker started from one would run as a separate single node"
    )


def _format_add_command(names: list[str]) -> str:
    return command(f"tq cluster add{' {}' * len(names)}", *names)


def check(config: ConfigFile = None, output: Output = Format.TABLE) -> None:
    """Check that a broker can start with a configuration.

    The command validates the settings, the cluster secret and the TLS files. If they are invalid, it lists the problems
    and exits with code 2.

    Example: tq config check --config n1.toml
    """
    loaded = load(config, os.environ)
    check_broker_files(loaded.config)
    for text in (*loaded.warnings, *describe_ignored_variables(os.environ)):
        print_message(text)
    if output is Format.TABLE:
        echo("the configuration is valid")
        if config is None:
            print_message("only environment variables and defaults were checked. To check a file, pass --config FILE")
    else:
        render.print_document({"usable": True}, output)


def check_broker_files(config: Config, warn: Callable[[str], object] = print_message) -> None:
    """Check the data directory, addresses, TLS files and secret as a starting broker would.

    Raises the same ``ConfigError`` as the broker. ``warn`` receives the warnings that the broker would log.
    """
    data_dir = Path(config.node.data_dir)
    if os.path.exists(data_dir) and not os.path.isdir(data_dir):
        raise ConfigError(f'cannot use node.data_dir = "{data_dir}": it is not a directory')

    addresses.check_config(config, warn)
    if len(config.cluster.peers) > 1 and read_secret(config.cluster.secret_file).startswith(BYTE_ORDER_MARKS):
        warn(
            f"{config.cluster.secret_file} begins with a byte-order mark, which counts as part of the secret. Make "
            "sure that every node has an identical copy of the file"
        )


def show_all(
    context: typer.Context, config: ConfigFile = None, output: Output = Format.TABLE, verbose: Verbose = False
) -> None:
    """Show the value of every setting and its source: the configuration file, an environment variable or the default.

    With -v, the output also describes each setting.

    Example: tq config show --config n1.toml
    """
    loaded = load(config, os.environ)
    for text in loaded.warnings:
        print_message(text)
    rows = [
        {
            "key": f"{section}.{name}",
            "value": value,
            "origin": loaded.origins[f"{section}.{name}"],
            **({"what": describe_setting(section, name)} if verbose else {}),
        }
        for section, values in as_tree(loaded.config).items()
        for name, value in values.items()
    ]
    render.print_rows(get_env(context), output, rows, COLUMNS if verbose else COLUMNS[:-1])
