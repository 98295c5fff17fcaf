"""Every request or client method that a special rule could concern is either listed for that rule or exempt from it."""

import ast
import inspect
import textwrap

import attrs
import pytest

from tq import Client
from tq.broker.cluster.relay import _LONG_POLL_REQUESTS
from tq.broker.handlers.read_misses import LOOKUPS
from tq.client.operations.outbox import IMMEDIATE_WRITES
from tq.client.requests import READ_POLLS
from tq.client.sync_client import SUBMIT_METHODS
from tq.client.unknown_outcome import LEADER_READS, _list_task_ids
from tq.protocol import messages as m
from tq.protocol.messages.base import ANY_NODE, LEADER
from tq.testing.history import HistoryRecorder
from tq.testing.in_memory import find_started_tasks

REQUESTS = [value for value in vars(m).values() if isinstance(value, type) and m.Request in value.__mro__[1:]]
TASK_WRITES = "SubmitTask UpdateTask CancelTask RetryTasks PurgeTasks RunAgain Signal Settle Resolve BeginJob"
WORKFLOW_WRITES = "CancelWorkflow RetryWorkflow"
CHANGE_TASKS = {*TASK_WRITES.split(), *WORKFLOW_WRITES.split()}


def names(requests):
    return {request.__name__ for request in requests}


def where(condition):
    return names(filter(condition, REQUESTS))


def with_field(name):
    return where(lambda request: name in attrs.fields_dict(request))


def matched_by(function):
    tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    patterns = {ast.unparse(node.cls).removeprefix("m.") for node in ast.walk(tree) if isinstance(node, ast.MatchClass)}
    return patterns & names(REQUESTS)


LEADER_REQUESTS = where(lambda request: request.SERVED_BY is LEADER)

# Each rule has its candidates, those that the source lists, and the exempt ones by reason.
RULES = {
    "LOOKUPS: a read that names an object confirms a miss with the leader": (
        where(lambda request: request.SERVED_BY is ANY_NODE),
        names(LOOKUPS),
        {
            "They concern the connection.": "Hello Ping GiveUp Unsubscribe WhoAmI LogIn",
            "They are listings.": "Stats Failures History ClusterStatus Audit Declarations ListDurable Hooks Backup",
            "Their handlers catch up.": "Subscribe GetPlan",
            "It has no miss.": "GetCancellation",
        },
    ),
    "LEADER_READS: a rejected read never has an unknown outcome": (
        LEADER_REQUESTS | with_field("linearizable"),
        names(LEADER_READS),
        {
            "Clients change tasks with them.": " ".join(CHANGE_TASKS),
            "Workers write with them.": "RegisterWorker DeregisterWorker ClaimTask TaskResult Heartbeat Progress "
            "Checkpoint AppendSteps HoldUndos AcquireLimits SettleLimits DeclareCrons",
            "They change other state.": "SetQueue DrainWorker ChangeCluster Keys StopJob Publish UpdateKeyValues "
            "ChangeLimit OfferLimit SetCron LogOut ReportOutbox CheckErasure",
        },
    ),
    "_list_task_ids: an unknown outcome names its tasks": (
        CHANGE_TASKS,
        matched_by(_list_task_ids),
        {"It has only a filter.": "BeginJob"},
    ),
    "record_response: the checks of the test brokers allow for a client's changes": (
        CHANGE_TASKS,
        matched_by(HistoryRecorder.record_response),
        {"The checks do not model promises, pauses or the submission of a rerun.": "Settle Resolve RunAgain"},
    ),
    "find_started_tasks: `inline` skips the delays that a request sets": (
        where(lambda request: request.CREATES_WORK),
        matched_by(find_started_tasks),
        {"They name no task.": "BeginJob ChangeLimit OfferLimit", "They set no delay.": "Settle Resolve GetPlan"},
    ),
    "READ_POLLS: a client can move a long poll to another node": (
        with_field("wait_ms"),
        names(READ_POLLS),
        {"They write.": "ClaimTask AcquireLimits"},
    ),
    "_LONG_POLL_REQUESTS: a graceful shutdown does not wait for a forwarded long poll": (
        with_field("wait_ms") & LEADER_REQUESTS,
        names(_LONG_POLL_REQUESTS),
        {},
    ),
    "IMMEDIATE_WRITES: a write that bypasses an outbox logs a warning": (
        {name for name, value in vars(Client).items() if callable(value) and not name.startswith("_")},
        IMMEDIATE_WRITES,
        {
            "The outbox stores them.": " ".join(SUBMIT_METHODS),
            "It raises instead.": "signal",
            "They are meant to be visible before the commit.": "publish update_key_values",
            "They concern a connection or a session.": "close log_in log_out register_worker session",
            "They only read.": "audit cluster_status crons dry_run durable_tasks events explain export_history "
            "failures get get_cron get_job get_key_values group group_members history hooks jobs limits list "
            "list_all list_keys peek_signal plan_nodes queues read_backup states stats status steps streamed "
            "subscribe task_values wait who_am_i workers workflow",
        },
    ),
}


@pytest.mark.parametrize(("candidates", "listed", "exempt"), RULES.values(), ids=RULES)
def test_each_candidate_is_listed_or_exempt(candidates, listed, exempt):
    assert candidates - listed == set(" ".join(exempt.values()).split())
