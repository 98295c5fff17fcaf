"""``tq cluster add``, ``remove`` and ``rebuild``: membership changes in a running cluster.

The commands only request a change and watch it. The leader completes the change even if the command ends.
"""

import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, cast

import typer

from tq import portability
from tq.cli.address_check import check_announced_address
from tq.cli.base import (
    DEFAULT_OPTIONS,
    EXIT_INTERRUPTED,
    Brokers,
    CliEnv,
    CommonOptions,
    DryRun,
    Format,
    Timeout,
    Verbose,
    Yes,
    confirm,
    connect,
    fail,
    get_env,
)
from tq.cli.console import echo, print_message
from tq.cli.options import completion
from tq.cli.output import render
from tq.cli.output.progress import REPORT_INTERVAL_S
from tq.cli.provisioning.node_access import as_owner, use_node_credentials
from tq.cli.wait_ready import POLL_INTERVAL_S, normalize_status
from tq.diagnosis.nodes import (
    describe_copy_progress,
    describe_tolerance,
    describe_vote_condition,
    find_corrupt_nodes,
    find_node_problems,
    find_rejection,
    get_removed_responder,
    is_down,
    list_newcomers,
)
from tq.errors import Backpressure, BrokerUnavailable, NotLeader, StorageFailed, TqError
from tq.model.enums import MembershipStatus, RejectionKind, join_names
from tq.model.status import ClusterStatus, NodeStatus, find_leader, list_catching_up
from tq.util.quantities import format_bytes
from tq.util.shell_quote import command as quote_command
lazy from tq.broker.offline import rebuild as offline_rebuild
lazy from tq.broker.run import open_disk
lazy from tq.client.sync_client import Client
lazy from tq.config import Config, load
lazy from tq.system import RealDisk, RealRandom

NEW_NODE_TIMEOUT_S: Final = 5.0
"""How long a broker that has just started may take to contact the cluster."""

REACHABILITY_TIMEOUT_S: Final = 15.0
"""How long the cluster may take to find that a node is unreachable. An attempt takes 5 s if packets are dropped."""

Plan = dict[str, Any]
"""The cluster's members, and the remaining steps of a membership change."""


def add(
    context: typer.Context,
    nodes: Annotated[
        list[str],
        typer.Argument(
            metavar="NODE",
            help="ID of a new or corrupt node whose broker is running.",
            autocompletion=completion.make_completer(completion.list_new_nodes),
        ),
    ],
    dry_run: DryRun = False,
    yes: Yes = False,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Add nodes to a running cluster, or repair corrupt ones.

    First start the new brokers, each with an empty data directory and a cluster.peers that lists nodes of the cluster.
    tq config init --add writes their configuration.

    A new node first copies all data as a non-voting follower. New nodes become voters in pairs, ten seconds after both
    are up to date. A single new node stays a non-voting standby, which replaces the next voter that you remove.

    If a member has lost its disk and is running with an empty data directory, this command offers to let it rejoin
    with that directory. The cluster then permanently rejects the member's old data directory.

    If a member has reported corrupt data, this command offers to repair it. The member moves its files aside and copies
    all data again. This needs a quorum of the other voters, of which at least one must be intact.

    The command reports its progress, and you can repeat it safely. After Ctrl-C, the cluster completes the change.

    Example: tq cluster add broker4 broker5
    """
    with connect(context, common) as client:
        change = MembershipCommand(get_env(context), client, common, nodes)
        status = change.wait_for_new_nodes()
        _check_rejected(status, change.nodes)
        plan = change.fetch_plan(add=change.nodes)
        replaced = plan["replaced"]  # Members that have returned with an empty data directory, or are corrupt.
        corrupt = [node for node in replaced if node in find_corrupt_nodes(status)]
        leaving = _list_leaving(status)  # Members that are being removed. Adding one withdraws its removal.
        new = [node for node in change.nodes if node not in plan["members"] or node in leaving]
        unchanged = [node for node in change.nodes if node not in (*new, *replaced)]
        _check_running(status, unchanged)
        change.warn_of_low_disk_space(status, corrupt)
        if change.print_plan(plan, dry_run):
            return
        for node in replaced:
            if node in corrupt:
                confirm(context, yes, f"{node} has corrupt data. Move its files aside, and copy all data again?")
            else:
                empty = f"{node} is a member, but is running with an empty data directory"
                confirm(context, yes, f"{empty}. Permanently discard its old data directory?")
        if new:
            confirm(context, yes, f"Add {join_names(new)}?")
        # Unchanged members get no request. If one had lost its data since the confirmation, the request would discard
        # its old data directory without asking.
        change.request(client.add_node, [node for node in change.nodes if node not in (*unchanged, *corrupt)])
        for node in corrupt:
            change.repair(node)
        voters = set(change.nodes) & set(plan["voters"])
        # The command waits until these nodes have the data. A node whose removal is only withdrawn may stay down.
        must_run = [node for node in change.nodes if node in replaced or node not in leaving]

        def is_done(plan: Plan, status: ClusterStatus) -> bool:
            is_listed = set(change.nodes) <= set(plan["members"]) and voters <= set(plan["voters"])
            # ``plan["steps"]`` lists the changes of the voter set that are still to come.
            return is_listed and not plan["steps"] and all(change.is_usable(plan, status, node) for node in must_run)

        plan, status = change.wait_until(is_done)
        for node in change.nodes:
            if problem := check_announced_address(context, common, status, node):
                print_message(f"warning: {problem}")
        for line in _describe_added(plan, status, change.nodes):
            print_message(line)


def remove(
    context: typer.Context,
    nodes: Annotated[
        list[str],
        typer.Argument(
            metavar="NODE",
            help="ID of the node to remove.",
            autocompletion=completion.make_completer(completion.list_nodes),
        ),
    ],
    dry_run: DryRun = False,
    yes: Yes = False,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Remove nodes from the cluster, whether or not they are running.

    If the cluster has a non-voting standby, it replaces a removed voter. Stop the broker of a removed node when this
    command tells you to. The cluster never accepts its data directory again.

    The command reports its progress, and you can repeat it safely. After Ctrl-C, the cluster completes the change.

    Example: tq cluster remove broker2
    """
    with connect(context, common) as client:
        change = MembershipCommand(get_env(context), client, common, nodes)
        plan = change.fetch_plan(remove=change.nodes)
        if change.print_plan(plan, dry_run):
            return
        if already_removed := [node for node in change.nodes if node not in plan["members"]]:
            print_message(
                f"{join_names(already_removed)} {'was' if len(already_removed) == 1 else 'were'} already removed"
            )
        if members := [node for node in change.nodes if node not in already_removed]:
            confirm(context, yes, f"Remove {join_names(members)}?")
        change.request(client.remove_node, members)
        plan, status = change.wait_until(lambda plan, _status: not set(change.nodes) & set(plan["members"]))
        outcome = "is no longer a member. Stop its broker"
        if len(change.nodes) > 1:
            outcome = "are no longer members. Stop their brokers"
        future_voters = _list_future_voters(plan)
        wait_hint = (
            f" until {join_names(future_voters)} can vote. Wait for that with `tq cluster wait-ready`"
            if future_voters
            else ""
        )
        print_message(f"{join_names(change.nodes)} {outcome}{_describe_tolerance(plan, status)}{wait_hint}")


class MembershipCommand:
    """One run of ``tq cluster add`` or ``tq cluster remove``, which plans, requests and watches the change."""

    def __init__(self, env: CliEnv, client: Client, common: CommonOptions, nodes: list[str]) -> None:
        self.nodes = list(dict.fromkeys(nodes))
        self._env = env
        self._client = client
        self._common = common
        self._commit_index = 0  # The highest one in any status so far.
        self._required_index: int | None = None  # The commit index when the current wait began.

    def wait_for_new_nodes(self) -> ClusterStatus:
        """Wait briefly until the cluster can reach all the new nodes, and return the latest cluster status.

        A longer timeout applies while the cluster has not yet tried to connect to one of the nodes. On a timeout, the
        status is returned without an error, and the caller reports the unreachable nodes.
        """
        started_at = self._env.now()
        while True:
            status = self._fetch_status()
            newcomers = cast(list[NodeStatus], list_newcomers(status))  # Their fields are a subset.
            nodes = [node for node in [*status["nodes"], *newcomers] if node["id"] in self.nodes]
            all_were_tried = not any(node.get("is_untried") for node in nodes)
            has_timed_out = self._env.now() >= started_at + (
                NEW_NODE_TIMEOUT_S if all_were_tried else REACHABILITY_TIMEOUT_S
            )
            running = {node["id"] for node in nodes if not is_down(node)}.union(find_corrupt_nodes(status))
            if has_timed_out or running - _list_unreported(status) >= set(self.nodes):
                return status
            self._env.sleep(POLL_INTERVAL_S)

    def fetch_plan(self, *, add: Sequence[str] = (), remove: Sequence[str] = ()) -> Plan:
        """Ask the leader which voter sets a change would pass through, without changing anything."""
        plan: Plan = self._retry(partial(self._client.plan_nodes, add=add, remove=remove))
        return plan

    def print_plan(self, plan: Plan, dry_run: bool) -> bool:
        """Print how the change affects the voters and the fault tolerance.

        Return True if this is a dry run, so that the command should stop.
        """
        if self._common.output is not Format.TABLE:
            render.print_document(plan, self._common.output)
        else:
            for line in _format_plan(plan, self._fetch_status(), dry_run):
                (echo if dry_run else print_message)(line)
        return dry_run

    def warn_of_low_disk_space(self, status: ClusterStatus, corrupt: Collection[str]) -> None:
        """Print a warning for each corrupt node that reports too little free space for a second copy of the data."""
        for node in status["nodes"]:
            if node["id"] not in corrupt or (free_bytes := node.get("disk_free_bytes")) is None:
                continue
            store_bytes = self._client.stats()["store"]["used_bytes"]
            if free_bytes < store_bytes:
                print_message(
                    f"warning: {node['id']} has {format_bytes(free_bytes)} of free disk space, "
                    f"but a second copy of the data needs about {format_bytes(store_bytes)}. Enlarge its disk first. "
                    "Otherwise, the repair may stall until you move the lost-N subdirectory of its data directory to "
                    "another disk"
                )

    def is_usable(self, plan: Plan, status: ClusterStatus, name: str) -> bool:
        """Return whether a member has applied all that was committed before the wait. A voter must also keep up."""
        node = next((node for node in status["nodes"] if node["id"] == name), None)
        if node is None or not node["reachable"] or self._required_index is None:
            return False
        is_behind = bool(node["copy"]) or name in list_catching_up(status["nodes"])
        return (node["applied"] or 0) >= self._required_index and not (is_behind and name in plan["voters"])

    def request(self, change: Callable[[str], object], nodes: Sequence[str]) -> None:
        """Call ``change``, which adds or removes one node, for each of ``nodes``.

        If a call fails, tell the user which nodes' requests were already accepted, and re-raise the error.
        """
        for index, node in enumerate(nodes):
            try:
                self._retry(partial(change, node))
            except TqError:
                if index:
                    print_message(
                        f"the change for {join_names(nodes[:index])} was accepted. Repeat the command for the other "
                        "nodes"
                    )
                raise

    def repair(self, node: str) -> None:
        """Request the repair of a corrupt member, and wait until it has copied all data."""

        def is_repaired(plan: Plan, status: ClusterStatus) -> bool:
            # A node that restarts before it has moved its files returns with a directory that is not admitted yet.
            connections = [(member["peers"] or {}).get(node, {}) for member in status["nodes"]]
            if any(connection.get("refused_kind") == RejectionKind.EMPTY for connection in connections):
                self._client.add_node(node)
            return not plan["steps"] and self.is_usable(plan, status, node) and node not in find_corrupt_nodes(status)

        self.request(self._client.add_node, [node])
        self.wait_until(is_repaired, repairing=node)
        print_message(f"{node} is repaired. Its old files are in a lost-N subdirectory of its data directory")

    def wait_until(
        self, is_done: Callable[[Plan, ClusterStatus], bool], *, repairing: str | None = None
    ) -> tuple[Plan, ClusterStatus]:
        """Poll the cluster and print the progress until ``is_done``, and return the final plan and status.

        Ctrl-C exits the command, but does not stop the change.
        """
        report_at = self._env.now() + 2 * POLL_INTERVAL_S
        self._required_index = None
        try:
            while True:
                try:
                    plan, status = self._client.plan_nodes(), self._fetch_status()
                    if self._required_index is None and status["cluster"].get("leader"):
                        self._required_index = self._commit_index
                    if is_done(plan, status):
                        return plan, status
                    progress = _describe_progress(plan, status, repairing)
                except (Backpressure, BrokerUnavailable, NotLeader) as error:
                    progress = f"waiting for the cluster: {error.message}"  # The next leader continues the change.
                if self._env.now() >= report_at:
                    print_message(progress)
                    report_at = self._env.now() + REPORT_INTERVAL_S
                self._env.sleep(POLL_INTERVAL_S)
        except KeyboardInterrupt:
            fail("the cluster continues the change. `tq cluster-status` shows its progress", EXIT_INTERRUPTED)

    def _fetch_status(self) -> ClusterStatus:
        """Fetch the cluster's status, and fill in the fields of unreachable nodes."""
        status = normalize_status(self._client.cluster_status())
        self._commit_index = max([self._commit_index, *(node["commit"] or 0 for node in status["nodes"])])
        return status

    def _retry(self, request: Callable[[], Any]) -> Any:
        """Repeat a request while the previous membership change is not yet committed."""
        deadline = self._env.now() + self._common.timeout
        while True:
            try:
                return request()
            except Backpressure as error:
                if self._env.now() >= deadline:
                    raise
                self._env.sleep(error.retry_after or POLL_INTERVAL_S)


def _check_rejected(status: ClusterStatus, names: Sequence[str]) -> None:
    """Exit with an error if the cluster is rejecting connections from one of the nodes to be added (``names``).

    The rejection is looked up in the status of every member, because the new node may have contacted only followers.
    """
    present = {node["id"] for node in [*status["nodes"], *list_newcomers(status)]}
    for name in names:
        if name not in present and (reason := find_rejection(status, name)):
            fail(f"cannot add {name}: {reason}")


def _check_running(status: ClusterStatus, members: Collection[str]) -> None:
    """Exit with an error if one of the existing ``members`` is down or corrupt, and adding it would change nothing."""
    for node in status["nodes"]:
        if node["id"] in members and node["id"] in find_corrupt_nodes(status):
            fail(
                f"cannot repair {node['id']}: the leader has no report of its corruption yet. Its data was not "
                "changed. Try again"
            )
        if node["id"] in members and is_down(node):
            fail(
                f"cannot add {node['id']}: it is already a member, but cannot be reached "
                f"({node['reason']}). Start its broker. If the broker is running, its log shows why it "
                "cannot connect. Nothing was changed"
            )


def _list_unreported(status: ClusterStatus) -> set[str]:
    """Return the corrupt nodes whose report has reached a follower, but not yet the leader, which plans the repair."""
    leader = find_leader(status["nodes"])
    reported = None if leader is None else leader.get("corrupt_nodes")
    return set() if reported is None else find_corrupt_nodes(status).keys() - reported.keys()


def _list_leaving(status: ClusterStatus) -> list[str]:
    """Return the IDs of the members that are being removed. ``standing`` is a node's membership status."""
    return [node["id"] for node in status["nodes"] if node["standing"] == MembershipStatus.LEAVES]


def _list_unreachable(status: ClusterStatus) -> list[str]:
    """Return the IDs of the unreachable members.

    Return none if the status came from a node that has been removed. Such a node has no current information.
    """
    return [] if get_removed_responder(status) else [node["id"] for node in status["nodes"] if not node["reachable"]]


def _list_unavailable(status: ClusterStatus) -> list[str]:
    """Return the IDs of the members that add no fault tolerance, because they are unreachable or catching up."""
    return [*_list_unreachable(status), *list_catching_up(status["nodes"])]


def _list_future_voters(plan: Plan) -> list[str]:
    """Return the nodes that are not voters yet, but are in one of the voter sets that the change will pass through."""
    return sorted({name for voters in plan["steps"] for name in voters} - set(plan["voters"]))


def _describe_progress(plan: Plan, status: ClusterStatus, repairing: str | None) -> str:
    """Describe what the change is waiting for, as in ``broker4: has 1.2 of 3.4 GiB, about 2 min left``."""
    nodes = [] if get_removed_responder(status) else status["nodes"]
    if [node["id"] for node in nodes if is_down(node)] == [repairing]:
        # The members reject the old directory as a part of the repair, so the advice in that rejection does not apply.
        return f"waiting for {repairing} to rejoin automatically. If it does not, check its broker's log and disk space"
    # ``node["copy"]`` has the progress of a node that is still copying the cluster's data.
    obstacles = [f"{node['id']}: {describe_copy_progress(node)}" for node in nodes if node["copy"]]
    obstacles += [f"{node['id']} cannot be reached: {node['reason']}" for node in nodes if is_down(node)]
    catching_up = list_catching_up(nodes)
    obstacles += [f"{node['id']} is catching up" for node in nodes if node["id"] in catching_up and not node["copy"]]
    for problem in find_node_problems(status):
        if problem.code == "corrupt":
            obstacles.append(f"{problem.about} has corrupt data: {problem.action} (`{problem.command}`)")
        elif problem.code in ("snapshot", "disk", "slow_copy"):
            obstacles.append(f"{problem}. To fix this, {problem.action}")
    if obstacles:
        return "; ".join(obstacles)
    for node in nodes:
        if node["id"] in _list_future_voters(plan):
            return f"waiting for {node['id']}, which becomes a voter when {describe_vote_condition(status, node)}"
    return "waiting for the cluster to commit the change"


def _describe_added(plan: Plan, status: ClusterStatus, names: Sequence[str]) -> Iterator[str]:
    """Yield the final messages of ``tq cluster add``: which new nodes became voters, and why the others did not."""
    voters = [name for name in names if name in plan["voters"]]
    if voters:
        yield f"{join_names(voters)} {_format_role(voters, 'voter')}{_describe_tolerance(plan, status)}"
    non_voters = [name for name in names if name not in voters]
    if not non_voters:
        return
    summary = f"{join_names(non_voters)} {_format_role(non_voters, 'non-voting follower')}"
    unreachable = [name for name in plan["voters"] if name in _list_unreachable(status)]
    if not unreachable:
        yield f"{summary}, on standby to replace a removed voter"
        return
    command = quote_command("tq cluster remove" + " {}" * len(unreachable), *unreachable)
    yield (
        f"{summary}. No voter is added while {join_names(unreachable)} cannot be reached. To replace "
        f"{join_names(unreachable)} permanently, run `{command}`"
    )


def _describe_tolerance(plan: Plan, status: ClusterStatus) -> str:
    """Return a sentence, to append to a message, about how many node failures the cluster tolerates.

    Return an empty string if ``status`` came from a node that has been removed, because such a node does not know which
    members are reachable.
    """
    if get_removed_responder(status):
        return ""
    return f". The cluster {describe_tolerance(_count_tolerated_failures(plan['voters'], _list_unavailable(status)))}"


def _format_plan(plan: Plan, status: ClusterStatus, dry_run: bool) -> Iterator[str]:
    """Yield the lines of a table that shows the number of voters and of tolerated failures for a membership change.

    The table has rows for now, during and after the change. ``plan["steps"]`` lists the successive voter sets of the
    change, and the "during" row shows the intermediate set that tolerates the fewest failures.

    Unreachable nodes count as failures that have already happened. A node that is catching up, or is rejoining with an
    empty data directory (``plan["replaced"]``), counts as available after the change.
    """
    down = _list_unreachable(status)
    down_afterwards = [node for node in down if node not in plan["replaced"]]
    *intermediate, final_voters = plan["steps"] or [plan["voters"]]
    weakest_voters = min(
        intermediate, key=lambda voters: (_count_tolerated_failures(voters, down), len(voters)), default=None
    )
    yield f"  {'stage':10}{'voters':>6}{'failures tolerated':>20}"
    for stage, voters, unavailable in (
        ("now", plan["voters"], _list_unavailable(status)),
        ("during", weakest_voters, down),
        ("after", final_voters, down_afterwards),
    ):
        if voters is not None:
            yield f"  {stage:10}{len(voters):>6}{_count_tolerated_failures(voters, unavailable):>20}"
    if down_afterwards:
        yield f"{join_names(down_afterwards)} cannot be reached"
    for node in plan["replaced"]:
        if node in plan["voters"] and node not in down:
            yield f"{node} adds no fault tolerance while it is being repaired"
    if dry_run and plan["replaced"]:
        yield f"the old data directory of {join_names(plan['replaced'])} would be permanently discarded"


def _count_tolerated_failures(voters: list[str], down: Collection[str]) -> int:
    available_count = sum(1 for voter in voters if voter not in down)
    quorum = len(voters) // 2 + 1
    return max(0, available_count - quorum)


def _format_role(names: list[str], noun: str) -> str:
    """Return "is a NOUN" or "are NOUNs", to follow a list of ``names``."""
    return f"is a {noun}" if len(names) == 1 else f"are {noun}s"


# ---- Rebuilding a node ----
# ``tq cluster rebuild``: let a node with a corrupt or lost data directory rejoin under its old ID.


def rebuild(
    context: typer.Context,
    config: Annotated[
        Path,
        typer.Option(
            "--config",
            metavar="FILE",
            help="Configuration file of the node to rebuild.",
            autocompletion=completion.complete_files,
        ),
    ],
    yes: Yes = False,
    brokers: Brokers = None,
    verbose: Verbose = False,
    timeout: Timeout = 30.0,
) -> None:
    """Rebuild a node whose data directory is corrupt or lost. The node rejoins the cluster under the same ID with an
    empty data directory.

    Stop the node's broker and run this command on its machine. The remaining nodes must have a leader. Existing files
    are moved aside, not deleted. If the command is interrupted, run it again. Then start the broker, which copies all
    data from the other nodes.

    Without --brokers, the command connects to the other nodes listed in the configuration file, using this node's
    certificates and API key.

    Example: tq cluster rebuild --config n2.toml
    """
    portability.require_unix("`tq cluster rebuild`")
    portability.require_64_bits("`tq cluster rebuild`")

    settings = load(config, os.environ).config
    node, others = settings.node.id, [peer for peer in settings.cluster.peers if peer.id != settings.node.id]
    if not others:
        fail(
            f"cannot rebuild {node}: it is a single node, so no other node has its data. Restore a backup with `tq "
            "restore`, or start the node with an empty data directory and lose its tasks"
        )
    with _lock_data_dir(settings) as disk:
        if offline_rebuild.is_rebuilt(disk, node):
            print_message(f"{node} is already rebuilt. Start its broker, which will copy all data from the other nodes")
            return
        brokers = brokers or use_node_credentials(get_env(context), settings, [peer.client for peer in others])
        with connect(context, CommonOptions(brokers, verbose=verbose, timeout=timeout)) as client:
            client.replace_node(node, None)  # Without a data directory ID, this only checks that a rebuild is possible.
            confirm(
                context,
                yes,
                f"Discard the data of {node} in {disk.root}? The files are moved aside, and the cluster never accepts "
                "them again.",
            )
            _replace_data_dir(disk, node, lambda incarnation: client.replace_node(node, incarnation))
    print_message(
        f"{node} can now rejoin the cluster with an empty data directory. Start its broker, which will copy all data "
        "from the other nodes"
    )


@contextmanager
def _lock_data_dir(settings: Config) -> Iterator[RealDisk]:
    """Lock the data directory, which ensures that no broker is using it.

    Raises ``ConfigError`` or ``StorageFailed``.
    """
    # If root runs this command, act as the directory's owner, so that the broker can still use any new files.
    with as_owner(settings.node.data_dir):
        disk = open_disk(settings.node.data_dir)
    try:
        yield disk
    except OSError as error:
        raise StorageFailed(
            f"cannot rebuild {settings.node.data_dir}: {error.strerror or error}. Fix the problem and run the command "
            "again"
        ) from error
    finally:
        disk.unlock()


def _replace_data_dir(disk: RealDisk, node: str, admit: Callable[[bytes], dict[str, Any]]) -> None:
    """Move a node's old files aside, and register its new, empty data directory with the cluster.

    Each data directory has a unique ID, called its incarnation. The callback ``admit`` sends the new ID to the cluster,
    and returns the cluster's membership, which is then stored in the new directory. If this function is interrupted,
    calling it again resumes the work.
    """
    with as_owner(disk.root):  # ``admit`` runs outside this block, because only root may be able to read the API key.
        incarnation, old_files_dir = offline_rebuild.begin(disk, RealRandom(), node)
    if old_files_dir is not None:
        print_message(
            f"moved the old files to {disk.root}/{old_files_dir}. "
            "Delete them once this node is up to date and you have confirmed that the other nodes lost no data"
        )
    response = admit(incarnation)
    with as_owner(disk.root):
        offline_rebuild.finish(disk, response["cluster"], response["members"], response["index"])
