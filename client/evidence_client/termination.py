"""Lets a child of `multiprocessing` send its events before SIGTERM ends it, as when `with Pool():` is left.

The signal must still end the child. Python runs a handler only when the main thread returns from C code, which may be
never. So a thread learns of the signal through a socket, sends the events, and ends the process if the handler has not.
Neither runs while C code holds the GIL.
"""

import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

log = logging.getLogger("evidence_client")

_HANDLER_S: Final = 0.2  # how long the thread leaves the exit to the handler, which gives the usual exit code


def send_before_sigterm(send: Callable[[], None], timeout: float) -> None:
    """In a child of `multiprocessing`, call `send` at SIGTERM, unless the program handles or ignores that signal."""
    processes = sys.modules.get("multiprocessing.process")
    if processes is None or processes.parent_process() is None or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        return
    if threading.current_thread() is threading.main_thread():
        _SigtermHandler(send, timeout).install()
    elif processes.current_process().daemon:  # only the main thread may install a handler
        log.warning(
            "queued events are lost if this process is terminated, as when `with Pool():` ends; "
            "call evidence.flush() at the end of each task, or pool.close() and pool.join()"
        )


class _SigtermHandler:
    def __init__(self, send: Callable[[], None], timeout: float) -> None:
        self._send = send
        self._timeout = timeout
        self._has_sent = threading.Event()
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)  # noqa: FBT003 - it takes no keyword

    def install(self) -> None:
        threading.Thread(target=self._await_signal, name="evidence-client-sigterm", daemon=True).start()
        signal.signal(signal.SIGTERM, self)
        if (own_socket := signal.set_wakeup_fd(self._writer.fileno())) != -1:  # such as that of an event loop
            signal.set_wakeup_fd(own_socket)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._uninstall)

    def __call__(self, number: int, _frame: object) -> None:
        """Stop the main thread until the events are sent, and end the process as the signal would have."""
        if self._is_installed():  # and not merely called by a later handler of the program
            self._writer.send(bytes([number]))
            self._has_sent.wait(self._timeout)
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    def _await_signal(self) -> None:
        while self._reader.recv(1) != bytes([signal.SIGTERM]) or not self._is_installed():
            pass
        try:
            self._send()
        finally:
            self._has_sent.set()
            time.sleep(_HANDLER_S)
            os._exit(128 + signal.SIGTERM)

    def _is_installed(self) -> bool:
        return signal.getsignal(signal.SIGTERM) is self

    def _uninstall(self) -> None:
        """Undo `install` in a forked child. It has no such thread, and must not wake that of its parent."""
        if self._is_installed():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if (own_socket := signal.set_wakeup_fd(-1)) != self._writer.fileno():
            signal.set_wakeup_fd(own_socket)
