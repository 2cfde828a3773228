"""With this folder in PYTHONPATH, a Python process lacks what it would lack on macOS."""

import os
import resource
import socket
import sys
import time

import psutil

_LINUX_ONLY = {
    os: "pidfd_open P_PIDFD O_PATH O_TMPFILE fdatasync waitid pipe2 eventfd memfd_create sched_getaffinity",
    socket: "SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK",
    time: "CLOCK_BOOTTIME",
    resource: "prlimit",
    psutil: "RLIMIT_FSIZE net_connections",
    psutil.Process: "rlimit io_counters cpu_affinity ionice memory_maps",
}
for owner, names in _LINUX_ONLY.items():
    for name in names.split():
        if hasattr(owner, name):
            delattr(owner, name)
            if name in getattr(owner, "__all__", ()):
                owner.__all__.remove(name)
os.process_cpu_count = os.cpu_count  # Linux's version calls sched_getaffinity, and thread pools call it.


def _refuse(event, arguments):
    """Refuse prctl, and /proc to all but psutil, which has another source there."""
    if event == "ctypes.dlsym" and arguments[1] == "prctl":
        raise AttributeError("prctl")
    uses_proc = event in ("open", "socket.bind", "socket.connect") and "/proc/" in str(arguments[:2])
    if uses_proc and not sys._getframe(1).f_globals["__name__"].startswith("psutil"):
        raise FileNotFoundError(arguments)


sys.addaudithook(_refuse)
