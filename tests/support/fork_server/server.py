"""The fork server's process: ``python server.py CONTROL_FD SOURCE_ROOT MODULE...``.

The server imports the modules and then reads requests from the control socket until it closes. A request is a JSON
object with a command's arguments, directory and environment. It carries four descriptors: a connection to the test, and
the command's three standard streams.

For each request, the server forks a monitor, and the monitor forks the command. The command sends its process ID on the
connection, and the monitor later sends the exit code. The monitor reaps the command only after the test has read that
code. Until then the test can signal the process ID, as with ``subprocess.Popen``.
"""

import gc
import importlib
import json
import os
import runpy
import signal
import socket
import struct
import sys
import types
from contextlib import suppress
from typing import Any, NoReturn

NUMBER = struct.Struct("i")
REQUEST_BYTES_MAX = 1 << 18


def main() -> None:
    control_fd, source_root, *modules = sys.argv[1:]
    sys.path[0] = source_root
    for module in modules:
        importlib.import_module(module)
    if "typer" in sys.modules:
        warm_up_typer()
    gc.freeze()  # A collection in a fork would otherwise copy every page that holds an object.
    request = serve(socket.socket(fileno=int(control_fd)))
    if request is not None:
        run_command(request)


def warm_up_typer() -> None:
    """Parse a command line, because Typer imports Pydantic only then."""
    import typer

    app = typer.Typer(add_completion=False)

    @app.command()
    def command(number: int) -> None: ...

    typer.main.get_command(app).main(["1"], standalone_mode=False)


def serve(control: socket.socket) -> dict[str, Any] | None:
    """Fork for each request. Return the request in the command's process, or None in the server when it must exit."""
    signal.signal(signal.SIGCHLD, reap_monitors)
    with control:
        while True:
            data, descriptors, _flags, _address = socket.recv_fds(control, REQUEST_BYTES_MAX, 4)
            if not data:
                return None
            if os.fork() == 0:
                break
            for descriptor in descriptors:
                os.close(descriptor)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    connection_fd, *streams = descriptors
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    with socket.socket(fileno=connection_fd) as connection:
        if pid := os.fork():
            monitor(pid, connection)
        os.setsid()
        connection.send(NUMBER.pack(os.getpid()))
    return dict(json.loads(data))


def reap_monitors(_signal: int, _frame: types.FrameType | None) -> None:
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def monitor(pid: int, connection: socket.socket) -> NoReturn:
    """Report the command's exit code, reap the command once the test has read the code, and exit."""
    result = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert result is not None
    with suppress(ConnectionError):  # The test process has exited.
        connection.send(NUMBER.pack(result.si_status if result.si_code == os.CLD_EXITED else -result.si_status))
        connection.recv(1)
    os.waitpid(pid, 0)
    os._exit(0)


def run_command(request: dict[str, Any]) -> None:
    """Do what ``python -c CODE ...`` or ``python -m MODULE ...`` would do in the requested environment."""
    _python, option, program, *arguments = sys.orig_argv = request["argv"]
    sys.argv = [option, *arguments]
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    python_path = [os.path.abspath(entry) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    sys.path[:1] = ["" if option == "-c" else os.getcwd(), *python_path]
    sys.path_importer_cache.clear()
    if option == "-m":
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    else:
        main_module = sys.modules["__main__"] = types.ModuleType("__main__")
        exec(program, vars(main_module))


if __name__ == "__main__":
    main()
