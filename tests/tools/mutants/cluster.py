"""Bugs to plant in what a broker does as one of several nodes."""

from __future__ import annotations

from tests.tools.mutants.plant import Mutant, mutant_of
from tests.tools.mutants.suites import Stories, Suite, Tests

SUITES: tuple[Suite, ...] = (
    Tests(
        (
            "tests/simulation/cluster/test_cluster_scripts.py",
            "tests/simulation/cluster/test_broker_membership.py",
            "tests/simulation/cluster/test_address_change.py",
            "tests/simulation/cluster/test_rebuilt_brokers.py",
            "tests/simulation/cluster/test_restored_cluster.py",
        )
    ),
    Stories("cluster", 0, 20),
    Tests(
        (
            "tests/unit/broker",
            "tests/unit/statemachine/durable/test_suspend.py",
            "tests/unit/statemachine/durable/test_promises.py",
            "tests/unit/statemachine/durable/test_run_again.py",
        )
    ),
)


def _broker(name: str, *changes: tuple[str, str, str]) -> Mutant:
    return mutant_of("tq/", name, changes)


MUTANTS = (
    # ---- a cluster that begins with a backup ------------------------------------------------------------
    _broker(
        "a restored log begins at the index of its backup, so that fences are given out twice",
        ("broker/offline/restore.py", "len(sessions) + 1, wall_ms * 1000)", "len(sessions) + 1, 0)"),
    ),
    _broker(
        "nodes that come empty vote for each other before they have the restored state",
        ("raft/membership/bootstrap.py", "for index in self._restored_indexes.values():", "for index in ():"),
        (
            "raft/membership/bootstrap.py",
            "record.is_restored and ident.admitted_index != record.admitted_index",
            "False",
        ),
    ),
    # ---- new nodes, and those that were removed ----------------------------------------------------------
    _broker(
        "a node that waits to be added to one cluster founds another",
        ("raft/membership/bootstrap.py", "        if self.is_waiting_to_join:\n            return\n", ""),
    ),
    _broker(
        "a directory that was removed is heard",
        (
            "raft/membership/bootstrap.py",
            "            if is_new:\n                return None\n",
            "            return None\n",
        ),
    ),
    _broker(
        "who is added takes older copies of the others' directories for the latest",
        ("broker/cluster_member.py", "        if identity.was_added:\n", "        if False:\n"),
    ),
    _broker(
        "the configuration says who belongs to the cluster, not the log",
        ("broker/core/address_book.py", "membership.members or list(entries)", "list(entries) or membership.members"),
    ),
    _broker(
        "an older copy from when the node was alone leads beside the cluster",
        (
            "broker/server/peers.py",
            "        for reason in self.table.get_bye_reasons(OUTDATED):\n",
            "        for reason in ():\n",
        ),
    ),
    _broker(
        "a new node is added though nobody can reach it where it says that it listens",
        (
            "broker/leader/membership.py",
            "if obstacle := self.join_requests.find_unreachable_from(name):",
            "if obstacle := None:",
        ),
    ),
    _broker(
        "a new node is added though another member cannot reach it",
        (
            "broker/leader/join_requests.py",
            "            if member in self._context.router.reachable:\n",
            "            if member == name:\n",
        ),
    ),
    # ---- a node that listens elsewhere ------------------------------------------------------------------
    _broker(
        "a new address forgets that its node only follows",
        (
            "raft/membership/changes.py",
            "id: attrs.evolve(record, addresses=",
            "id: MemberRecord(record.incarnation, record.index, addresses=",
        ),
    ),
    # ---- the relay --------------------------------------------------------------------------------------
    _broker(
        "a relayed request that was answered is answered again when the way is lost",
        (
            "broker/cluster/relay.py",
            "                outgoing.in_flight.discard(message.rid)\n",
            "                pass\n",
        ),
    ),
    _broker(
        "what is in flight at a leader that cannot be reached any more is not answered",
        (
            "broker/cluster/relay.py",
            "if outgoing.leader == peer]:\n            self._fail_in_flight(",
            "if outgoing.leader == peer]:\n            outgoing.in_flight.clear()\n            self._fail_in_flight(",
        ),
    ),
    _broker(
        "what is in flight at the old leader is not answered when another one leads",
        ("broker/broker.py", "            self.remote_nodes.relay.on_leader_changed(leader)\n", "            pass\n"),
    ),
    _broker(
        "an end that could not be told is never told",
        ("broker/cluster/relay.py", "            self._unsent_closes[peer, kind, id] = None\n", "            pass\n"),
    ),
    _broker(
        "a client that leaves is not told to the leader",
        (
            "broker/cluster/relay.py",
            "        self._send_close(outgoing.leader, CLOSED, outgoing.id)\n\n    def _send_close",
            "\n    def _send_close",
        ),
    ),
    _broker(
        "a reply that cannot be sent to the follower is lost in silence",
        ("broker/cluster/relay.py", "            raise BrokenPipeError\n", "            pass\n"),
    ),
    _broker(
        "a refused relay is not answered: NotLeader is swallowed",
        (
            "broker/cluster/relay.py",
            '            raise NotLeader("this node cannot reach the leader. Nothing was changed. Try again", retry_after=0.1)\n',
            "            return\n",
        ),
    ),
    _broker(
        "a follower without a leader answers nothing",
        (
            "broker/handlers/dispatch.py",
            "                raise self._router.not_leader_error()\n",
            "                pass\n",
        ),
    ),
    _broker(
        "what was held for a leader is forgotten",
        (
            "broker/cluster/held_requests.py",
            "                dispatch(request.requester, request.message)\n",
            "                pass\n",
        ),
    ),
    _broker(
        "what is held for a leader is held without end",
        ("broker/core/routing.py", "HOLD_MS: Final = 1_000", "HOLD_MS: Final = 1_000_000"),
    ),
    # ---- reads ------------------------------------------------------------------------------------------
    _broker(
        "a linearizable read is answered without a word of the others",
        (
            "broker/replica/leader_check.py",
            "        if self._context.node.membership.is_only_voter:",
            "        if True:",
        ),
    ),
    _broker(
        "a follower answers linearizable reads by itself",
        ("broker/handlers/dispatch.py", '    return getattr(message, "linearizable", False)\n', "    return False\n"),
        (
            "broker/handlers/reads.py",
            "        if linearizable:\n            self._confirm_leader(",
            "        if False:\n            self._confirm_leader(",
        ),
    ),
    _broker(
        "min_index is not waited for",
        (
            "broker/replica/replica.py",
            "        if min_index <= self.applied_index:\n            proceed()\n",
            "        if True:\n            proceed()\n",
        ),
    ),
    _broker(
        "a listener hears again what it had heard at a node that was ahead",
        ("broker/replica/events.py", "if batch.index < index or", "if batch.index < 0 or"),
    ),
    # ---- who leads --------------------------------------------------------------------------------------
    _broker(
        "a new leader serves before it knows what was decided before",
        (
            "broker/leader/leadership.py",
            '        context.log.info("became leader", term=context.node.term)\n',
            '        context.log.info("became leader", term=context.node.term)\n        context.routing.is_serving = True\n',
        ),
    ),
    _broker(
        "a new leader does not know the leases: none of them ends",
        (
            "broker/leader/leadership.py",
            "            leases.add_leases(session, fence, [id])\n            if grace_ms is not None:\n"
            "                leases.mark_cancelled(fence, grace_ms)\n",
            "            pass\n",
        ),
    ),
    _broker(
        "a new leader ends the leases that it finds",
        (
            "broker/leader/leadership.py",
            "            leases.add_leases(session, fence, [id])\n",
            "            leases.add_leases(session, fence, [id])\n            leases._leases[fence] = leases._leases[fence]._replace(expires_ms=0)\n",
        ),
    ),
    _broker(
        "a new leader does not know the sessions",
        (
            "broker/leader/leadership.py",
            "            leases.open_session(session, *record)\n        for session, id",
            "            pass\n        for session, id",
        ),
    ),
    _broker(
        "a new leader forgets cancels that are on their way",
        (
            "broker/leader/leadership.py",
            "            if grace_ms is not None:\n                leases",
            "            if False:\n                leases",
        ),
    ),
    _broker(
        "a leader that leads no more keeps its parked claims",
        (
            "broker/leader/leadership.py",
            '        self.claims.clear(NotLeader("this node is no longer the leader", retry_after=0.1, '
            "leader=leader))\n",
            "",
        ),
    ),
    _broker(
        "a leader that leads no more does not answer what it had taken",
        (
            "broker/leader/leadership.py",
            "        self.proposer.on_leadership_lost(leader)\n",
            "        self.proposer._queue.clear()\n",
        ),
    ),
    _broker(
        "an entry of another leader at the same index is taken for ours",
        (
            "broker/leader/proposer.py",
            "        if (flight_term, flight_index) != (term, index):\n",
            "        if flight_index != index:\n",
        ),
    ),
    _broker(
        "what is in flight when leadership is lost is said not to be done",
        (
            "broker/leader/proposer.py",
            '                done(_outcome_unknown_error("the leader changed during the request"), 0)\n',
            '                done(NotLeader("nothing was done", leader=leader), 0)\n',
        ),
    ),
    _broker(
        "a leader proposes while it hands over",
        (
            "broker/leader/proposer.py",
            "        if self._node.transfer_target is not None:\n            return False\n",
            "",
        ),
    ),
    _broker(
        "a leader answers a submission when it is proposed",
        (
            "broker/leader/proposer.py",
            "        self._in_flight = (term, index, [done for _command, done in merged])\n",
            "        self._in_flight = (term, index, [done for _command, done in merged])\n"
            "        for at, (command, done) in enumerate(merged):\n"
            '            if type(command).__name__ == "Submit":\n'
            "                done([0] * len(command.specs), index)\n"
            "                self._flight[2][at] = lambda _answer, _index: None\n",
        ),
    ),
    # ---- time -------------------------------------------------------------------------------------------
    _broker(
        "log time follows the leader's own clock",
        ("broker/replica/log_time.py", "statistics.median_low([0, *self._offsets_ms()])", "statistics.median_low([0])"),
    ),
    _broker(
        "a jump of the own clock is taken for one of the members that are silent",
        (
            "raft/node.py",
            "        own_offset_ms = self._clock.wall_ms() - self._clock.monotonic_ms()\n",
            "        own_offset_ms = 1_700_000_000_000 - 1_000\n",
        ),
    ),
    _broker(
        "to read log time moves it",
        (
            "broker/replica/log_time.py",
            "        return int(max(self._median_wall_ms(), self._half_speed_ms()))\n",
            "        return self.next_ms()\n",
        ),
    ),
    # ---- the log and the store ----------------------------------------------------------------------------
    _broker(
        "the log is cut above the checkpoint",
        (
            "broker/replica/replica.py",
            "        if self.applier.checkpoint():\n",
            "        if self.applier.applied_index % 4:\n            self._context.node.compact(self.applier.applied_index)\n"
            "            return\n"
            "        if self.applier.checkpoint():\n",
        ),
    ),
    _broker(
        "a node goes on with what it had read before a snapshot was installed",
        (
            "broker/replica/replica.py",
            "        self.applier.on_state_replaced()\n",
            "        self.applier.applied_index = self._context.store.checkpointed_index\n",
        ),
    ),
    _broker(
        "a listener is not told of the gap that a snapshot leaves",
        ("broker/replica/replica.py", "        self.events.on_state_replaced(index)\n", ""),
    ),
    _broker(
        "who waits for an index that a snapshot has passed waits on",
        ("broker/replica/replica.py", "        self.waits.on_state_replaced(index)\n", ""),
    ),
    _broker(
        "each node applies by its own clock",
        (
            "broker/replica/applier.py",
            "            return self.machine.apply(entry.index, entry.data)\n        except StoreFull:",
            "            self.machine.time_ms += int(self._monotonic_s() * 1000) % 2 * 100\n"
            "            return self.machine.apply(entry.index, entry.data)\n        except StoreFull:",
        ),
    ),
    # ---- queues -------------------------------------------------------------------------------------------
    _broker(
        "settings of queues are lost with a process, and with a snapshot",
        (
            "statemachine/queues/queue_settings.py",
            "in read_all(txn).items():\n            self._index",
            "in ():\n            self._index",
        ),
    ),
    _broker(
        "now and then a paused queue is claimed from",
        (
            "statemachine/attempts/claim.py",
            "for number in queues if queue_capacity[number]]",
            "for number in queues if queue_capacity[number] or ctx.index % 5 == 0]",
        ),
    ),
    _broker(
        "a full queue takes one more",
        (
            "statemachine/tasks/submit.py",
            "    return sum(map(ctx.counts.value, counted))\n",
            "    return sum(map(ctx.counts.value, counted)) - 1\n",
        ),
    ),
    _broker(
        "who waits is not told that a queue is resumed",
        ("statemachine/queues/update_settings.py", "            _wake_claims(ctx, number)\n", "            pass\n"),
    ),
    _broker(
        "what is told of a resumed queue is in the order of a node's life",
        (
            "statemachine/queues/update_settings.py",
            "in sorted(ctx.ready_index.types_by_queue.get(number, ())):",
            "in ctx.ready_index.types_by_queue.get(number, ()):",
        ),
    ),
    # ---- what tasks remember -------------------------------------------------------------------------------
    _broker(
        "an attempt that is over goes on remembering",
        (
            "statemachine/durable/step_log.py",
            "task.state is not State.RUNNING or task.fence != fence",
            "task.state in ENDS",
        ),
        ("statemachine/durable/step_log.py", "import ReportOutcome, State", "import ENDS, ReportOutcome, State"),
    ),
    _broker(
        "who remembers much gets the first page of it",
        (
            "statemachine/durable/step_log.py",
            "return records, keys.U32.pack(number), read_bytes",
            "return records, None, read_bytes",
        ),
    ),
    _broker(
        "what a task remembers is left behind by a purge",
        ("statemachine/tasks/retention.py", "    step_log.delete(ctx, task)\n", ""),
    ),
    _broker(
        "attempts are counted anew with each thing that is remembered",
        ("statemachine/durable/step_log.py", "    if has_progressed:\n", "    if True:\n"),
    ),
    _broker(
        "the first step is undone first",
        ("statemachine/durable/step_log.py", "_PAGE_ROWS, is_reversed=True\n    )", "_PAGE_ROWS)"),
    ),
    _broker(
        "what a task took over is undone for the one that it runs again, too",
        (
            "statemachine/durable/undo.py",
            "is_undone=True, successor=successor.id), 0)",
            "successor=successor.id), header.undo_ms)",
        ),
    ),
    _broker(
        "a task runs again before the old one is undone",
        ("statemachine/durable/run_again.py", "({final_undo} if final_undo is not None else set())", "set()"),
    ),
    # ---- functions that wait, and promises ----------------------------------------------------------------
    _broker(
        "a function that begins to wait does not see what the same report ends",
        ("statemachine/attempts/report.py", "not {FOLLOW, WAIT}.isdisjoint", "not {FOLLOW}.isdisjoint"),
    ),
    _broker(
        "a function waits for what has ended",
        (
            "statemachine/durable/suspend.py",
            "        if state in FINAL_STATES:\n            is_due = True\n        else:\n",
            "        if True:\n",
        ),
    ),
    _broker(
        "what a function has waited for wakes it out of its next wait",
        (
            "statemachine/durable/suspend.py",
            "        txn.delete(Table.KEYS, keys.child(id, ENDED, suspension.position, task.id, ON_DONE))\n",
            "",
        ),
        (
            "statemachine/workflows/dependencies.py",
            "if child is None or keys.POSITION.pack(child.ready_index, child.ready_ordinal) != position:",
            "if child is None:",
        ),
    ),
    _broker(
        "the time until which a function waits outlives its wait",
        ("statemachine/tasks/transitions.py", "if task.reason == Reason.ASLEEP and task.due_ms:", "if False:"),
    ),
    _broker(
        "a promise takes another answer",
        (
            "statemachine/durable/promises.py",
            "    return None if is_same else Conflict(",
            "    return None if is_same or True else Conflict(",
        ),
    ),
    # ---- limits of keys ------------------------------------------------------------------------------------
    _broker(
        "a key lets one more run than it says",
        (
            "statemachine/limits/key_limits.py",
            "return self.running < self.effective_concurrency",
            "return self.running <= self.effective_concurrency",
        ),
    ),
    _broker(
        "a slot is lost with the lease that had it",
        (
            "statemachine/limits/key_limits.py",
            "        _consume(ctx, _load_limit(ctx, limit_ids.slots), -1)\n",
            "        pass\n",
        ),
    ),
    _broker(
        "who has the same order key starts at once",
        ("statemachine/limits/key_limits.py", "        if not is_first:\n", "        if False:\n"),
    ),
    _broker(
        "the next one with an order key is not told that it is its turn",
        (
            "statemachine/limits/key_limits.py",
            "    next_id = find_order_holder(ctx.txn, limit_ids.order)\n    if next_id is None:",
            "    next_id = None\n    if next_id is None:",
        ),
    ),
    _broker(
        "a rate counts every second start",
        (
            "statemachine/limits/key_limits.py",
            "rate.consume(limit.moment_ns, ctx.time_ms, count)",
            "rate.consume(limit.moment_ns, ctx.time_ms, count * (ctx.index % 2))",
        ),
    ),
    _broker(
        "a rate that opens by itself wakes nobody",
        (
            "statemachine/limits/key_limits.py",
            "            _set_timer(ctx, limit, rate.next_start_ms(limit.moment_ns))\n",
            "            pass\n",
        ),
    ),
    # ---- connections between nodes ---------------------------------------------------------------------------
    _broker(
        "that a process ended is not noticed",
        (
            "raft/transport/peer_table.py",
            "outbound.is_refused, outbound.is_active = is_refused, False",
            "outbound.is_active = False",
        ),
    ),
    _broker(
        "who has changed does not say so to the others",
        (
            "raft/transport/peer_table.py",
            "        for outbound in self._outbound.values():\n            self._reconnect(outbound)\n",
            "        pass\n",
        ),
    ),
    _broker(
        "a node that came back is not dialed before the pause is over",
        (
            "raft/transport/peer_table.py",
            "on_inbound_connection():\n            self._stop(peer)\n",
            "on_inbound_connection():\n            pass\n",
        ),
        ("raft/transport/reconnect.py", "        self.due_ms = min(self.due_ms, now_ms)\n", ""),
    ),
    _broker(
        "a connection with a directory that was replaced goes on",
        ("raft/transport/peer_table.py", "                connection.close()\n", "                pass\n"),
        ("raft/transport/peer_table.py", "                self._reconnect(outbound)\n", "                pass\n"),
    ),
    # ---- who belongs to it -----------------------------------------------------------------------------------
    _broker(
        "a node whose disk was lost votes again under its old name",
        (
            "raft/membership/bootstrap.py",
            "        elif ident.incarnation != record.members.get(ident.node_id) and ident.admitted_index == 0:\n",
            "        elif False:\n",
        ),
        (
            "raft/membership/changes.py",
            "        if committed_record is None or committed_record.incarnation == incarnation or index > committed_index:\n",
            "        if True:\n",
        ),
        (
            "raft/membership/changes.py",
            "return is_eligible and (record is None or record.incarnation == incarnation)",
            "return is_eligible",
        ),
    ),
)
