"""Three brokers that require API keys. The admin key comes from a file, and the other keys from the Raft log."""

from pathlib import Path
from typing import Any

from tests.integration.cluster.processes import Sandbox, Wire, eventually, start_all
from tq.auth import api_keys
from tq.errors import ERRORS, from_wire
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.system import RealRandom


def error_code(reply: Any) -> str:
    """Return the code of an error reply."""
    assert isinstance(reply, m.ErrorReply), reply
    assert reply.error[0] in ERRORS
    return str(reply.error[0])


def request(wire: Wire, message: m.Message) -> Any:
    wire.send(message)
    return wire.receive(1)[0]


def test_key_is_valid_at_every_node_until_it_is_revoked(sandbox: Sandbox, tmp_path: Path) -> None:
    admin, ci = api_keys.new(RealRandom()), api_keys.new(RealRandom())
    file = tmp_path / "admin.key"
    file.write_text(admin.text + "\n")
    file.chmod(0o600)
    auth = {"required": True, "admin_key_file": str(file)}
    nodes = sandbox.brokers(3, {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}, "auth": auth})
    start_all(nodes)
    first, second, third = [node.address for node in nodes]
    with Wire(first) as anonymous, Wire(second, key=ci.text) as early:
        assert (error_code(anonymous.hello), error_code(early.hello)) == ("UNAUTHENTICATED", "UNAUTHENTICATED")
    with Wire(first, key=admin.text) as admin_wire:
        key_spec = {
            "id": ci.id,
            "name": "ci",
            "secret": ["sha256", ci.hash],
            "permissions": ["submit"],
            "queues": ["mail"],
        }

        def try_create_key() -> bool:
            """Try to create the key, which fails until all nodes have reported that they support keys."""
            reply = request(admin_wire, m.Keys(1, "create", key_spec))
            return isinstance(reply, m.KeysReply) and reply.keys[0]["name"] == "ci"

        eventually("the key is created", try_create_key, nodes[0])
        with Wire(second, key=ci.text) as second_wire, Wire(third, key=ci.text) as third_wire:
            task = encode(Spec(bytes(16), "echo", b"", "mail"))
            assert request(second_wire, m.SubmitTask(1, [task])).items == [0]
            again = request(third_wire, m.SubmitTask(1, [task]))
            # A real client retries in the same way.
            while isinstance(again, m.ErrorReply) and from_wire(again.error).retryable:
                again = request(third_wire, m.SubmitTask(1, [task]))
            assert isinstance(again, m.SubmitReply), again
            assert again.items[0][0] == 1  # The outcome is "duplicate".
            assert error_code(request(third_wire, m.Queues(2))) == "PERMISSION_DENIED"
            assert request(admin_wire, m.Keys(2, "revoke", {"key": "ci"})).keys[0]["revoked"]
            for wire in (second_wire, third_wire):
                (last,) = wire.rest()
                assert (last.rid, error_code(last)) == (None, "UNAUTHENTICATED")

        def is_rejected(address: str) -> bool:
            with Wire(address, key=ci.text) as late:
                return isinstance(late.hello, m.ErrorReply) and error_code(late.hello) == "UNAUTHENTICATED"

        # The leader disconnects its own clients immediately. It also rejects the clients of a node that has not yet
        # applied the revocation.
        eventually("the second node rejects the key", lambda: is_rejected(second), nodes[1])
        nodes[0].kill()
        with Wire(second, key=ci.text) as late:
            assert error_code(late.hello) in ("UNAUTHENTICATED", "UNAVAILABLE")
    eventually("the key is rejected after the failover", lambda: is_rejected(third), nodes[2])
