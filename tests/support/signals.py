"""A steady stream of handled signals."""

import ctypes
import os
import signal
import sys
import threading
from contextlib import contextmanager

import pytest


@contextmanager
def signal_stream():
    """Keep signaling every thread of this process, including the main thread and those of gRPC's C core."""
    libc = ctypes.PyDLL(None)  # Its calls keep the GIL.
    if sys.platform != "linux" or not hasattr(libc, "tgkill"):
        pytest.skip("needs tgkill, which unlike pthread_kill is safe if the thread has exited")
    stopped = threading.Event()

    def send():
        while not stopped.wait(0.01):
            for thread in os.listdir("/proc/self/task"):
                libc.tgkill(os.getpid(), int(thread), signal.SIGURG)
            libc.usleep(5000)  # Deadlines pass while the interrupted threads wait for the GIL.

    previous = signal.signal(signal.SIGURG, lambda number, frame: None)
    sender = threading.Thread(target=send, daemon=True)
    sender.start()
    try:
        yield
    finally:
        stopped.set()
        sender.join()
        signal.signal(signal.SIGURG, previous)
