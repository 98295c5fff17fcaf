"""A copy of an LMDB file while it is written to: the pages of one checkpoint, without gaps, as a stream.

Theory. LMDB copies itself (``mdb_env_copy`` with compaction): it walks the trees of one read transaction and numbers
the pages anew. It does so in C without the interpreter's lock, so the loop goes on beside it, and what comes out is a
store's file: whoever receives it needs only to put it in its place. It goes through a pipe, so that whoever takes it
sees its size and digest, and may stop at any time: LMDB gets an error from the pipe and returns at once.

The map must not move and the transaction must not end while LMDB walks. So ``end`` waits until it has stopped; it does
not wait for whoever reads.

Rejected: a stream of rows (the interpreter's lock is held for seconds per million rows, here and again where it
is loaded); copying the file as it is (its pages change, and LMDB would lock out the open write transaction).
"""

from __future__ import annotations

import fcntl
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, NoReturn

import lmdb

from tq.errors import Unsupported
from tq.limits import MIB
from tq.store.store import CopyAborted, CopyFailed

PIPE_BYTES = 1 * MIB
UNSUPPORTED_BUILD = (
    "the installed lmdb package cannot copy an open store, because it was built with LMDB_FORCE_SYSTEM or LMDB_PURE. "
    "Install the lmdb wheel from PyPI instead"
)


class LmdbCopy:
    """Plays ``StoreCopy``. The store's thread makes and ends it; one other thread may ``read``.

    Attributes:
        applied_index: of the checkpoint that is copied.
        end_ms: when the store ends it.
    """

    def __init__(
        self, environment: lmdb.Environment, txn: Any, applied_index: int, end_ms: int, path: str,
        fail: Callable[[lmdb.Error], NoReturn], forget: Callable[[LmdbCopy], None],
    ) -> None:  # fmt: skip
        self.applied_index = applied_index
        self.deadline_ms = end_ms
        self._environment = environment
        self._txn = txn
        self._path = path
        self._fail = fail
        self._on_close = forget
        self._lock = threading.Lock()  # held while the pipe's end is used: its number may be another file's afterwards
        self._is_aborted = False
        self._pipe = -1
        self._thread: threading.Thread | None = None
        self._error: lmdb.Error | None = None
        self._is_complete = False

    def read(self) -> bytes:
        with self._lock:
            if self._is_aborted:
                raise CopyAborted
            if self._thread is None:
                self._start()
            data = os.read(self._pipe, PIPE_BYTES)
            if data:
                return data
            assert self._thread is not None
            self._thread.join()
            error, is_whole = self._error, self._is_complete
        if isinstance(error, lmdb.IncompatibleError):  # what was counted is not what was walked
            raise CopyFailed(f"cannot copy {self._path}: it contains unreferenced pages ({error})")
        if error is not None:
            self._fail(error)
        if not is_whole:
            raise CopyFailed(
                f"the copy of {self._path} is incomplete: {UNSUPPORTED_BUILD if _is_unpatched() else 'lmdb failed'}"
            )
        return b""

    def abort(self) -> None:
        """Called by the store, and by ``close``."""
        with self._lock:
            if self._is_aborted:
                return
            self._is_aborted = True
            if self._thread is not None:
                os.close(self._pipe)
                self._thread.join()
            self._txn.abort()

    def close(self) -> None:
        self.abort()
        self._on_close(self)

    def _start(self) -> None:
        with ExitStack() as undo:
            pipe, write_end = os.pipe2(os.O_CLOEXEC)
            undo.callback(os.close, pipe)
            undo.callback(os.close, write_end)
            with suppress(OSError):  # a wish: a larger pipe may need a privilege
                fcntl.fcntl(write_end, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
            pump = threading.Thread(target=self._copy, args=(write_end,), name="tq-store-copy", daemon=True)
            try:
                pump.start()
            except RuntimeError as error:
                raise CopyFailed(f"cannot copy {self._path}: {error}") from error
            undo.pop_all()
        self._pipe, self._thread = pipe, pump

    def _copy(self, write_end: int) -> None:
        try:
            self._environment.copyfd(write_end, compact=True, txn=self._txn)
            self._is_complete = True
        except lmdb.Error as error:
            self._error = error
        except TypeError:
            return  # it takes no transaction: whoever reads is told
        finally:
            os.close(write_end)


def _is_unpatched() -> bool:
    return not lmdb.version(subpatch=True)[3]


def check_build() -> None:
    """Raises Unsupported if this build of lmdb cannot copy a store that is in use."""
    if _is_unpatched():
        raise Unsupported(f"a cluster node must be able to send snapshots, but {UNSUPPORTED_BUILD}")
