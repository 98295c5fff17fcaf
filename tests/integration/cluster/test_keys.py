"""Three real brokers that ask for keys: the first one comes from a file, the others from the log."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.integration.cluster.processes import Sandbox, Wire, eventually, start_all
from tq.auth import api_keys
from tq.errors import ERRORS, from_wire
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.system import RealRandom


def code(reply: Any) -> str:
    """Of an error."""
    assert isinstance(reply, m.ErrorReply), reply
    assert reply.error[0] in ERRORS
    return str(reply.error[0])


def ask(wire: Wire, message: m.Message) -> Any:
    wire.send(message)
    return wire.receive(1)[0]


def test_a_key_is_good_at_all_nodes_until_it_is_revoked(ground: Sandbox, tmp_path: Path) -> None:
    admin, ci = api_keys.new(RealRandom()), api_keys.new(RealRandom())
    file = tmp_path / "admin.key"
    file.write_text(admin.text + "\n")
    file.chmod(0o600)
    auth = {"required": True, "admin_key_file": str(file)}
    nodes = ground.brokers(3, {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}, "auth": auth})
    start_all(nodes)
    first, second, third = [node.address for node in nodes]
    with Wire(first) as stranger, Wire(second, key=ci.text) as early:
        assert (code(stranger.hello), code(early.hello)) == ("UNAUTHENTICATED", "UNAUTHENTICATED")
    with Wire(first, key=admin.text) as chief:
        asked = {
            "id": ci.id,
            "name": "ci",
            "secret": ["sha256", ci.hash],
            "permissions": ["submit"],
            "queues": ["mail"],
        }

        def is_made() -> bool:
            """Not before all nodes have said that they know keys."""
            reply = ask(chief, m.Keys(1, "create", asked))
            return isinstance(reply, m.KeysReply) and reply.keys[0]["name"] == "ci"

        eventually("it is made", is_made, nodes[0])
        with Wire(second, key=ci.text) as one, Wire(third, key=ci.text) as two:
            task = encode(Spec(bytes(16), "echo", b"", "mail"))
            assert ask(one, m.SubmitTask(1, [task])).items == [0]
            again = ask(two, m.SubmitTask(1, [task]))
            while isinstance(again, m.ErrorReply) and from_wire(again.error).retryable:  # as a client does
                again = ask(two, m.SubmitTask(1, [task]))
            assert isinstance(again, m.SubmitReply), again
            assert again.items[0][0] == 1  # a duplicate
            assert code(ask(two, m.Queues(2))) == "PERMISSION_DENIED"
            assert ask(chief, m.Keys(2, "revoke", {"key": "ci"})).keys[0]["revoked"]
            for wire in (one, two):
                (last,) = wire.rest()
                assert (last.rid, code(last)) == (None, "UNAUTHENTICATED")

        def is_refused(address: str) -> bool:
            with Wire(address, key=ci.text) as late:
                return isinstance(late.hello, m.ErrorReply) and code(late.hello) == "UNAUTHENTICATED"

        # The leader parts with its clients at once, and with those of a node that
        # has yet to hear that the key has ended.
        eventually("the second node has heard of it", lambda: is_refused(second), nodes[1])
        nodes[0].kill()
        with Wire(second, key=ci.text) as late:
            assert code(late.hello) in ("UNAUTHENTICATED", "UNAVAILABLE")
    eventually("another leader says that the key has ended", lambda: is_refused(third), nodes[2])
