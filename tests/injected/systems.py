"""Hides from a process on Linux what macOS or Windows lacks. Call these before importing the product."""

from __future__ import annotations

import ctypes
import errno
import os
import re
import socket
import sys
from importlib import import_module
from pathlib import Path

LINUX_ONLY = {
    "os": r"fdatasync|memfd_\w+|MFD_\w+|RWF_\w+|posix_f\w+|POSIX_FADV_\w+|sched_(?!yield)\w+|pidfd_\w+|P_PIDFD|waitid\w*|pipe2"
    r"|eventfd\w*|timerfd_\w+|splice|copy_file_range|getrandom|unshare|setns|\w+xattr|[gs]etres[ug]id"
    r"|O_(?:DIRECT|TMPFILE|PATH|NOATIME|RSYNC|LARGEFILE)",
    "select": r"epoll|EPOLL\w+|POLLRDHUP|POLLMSG",
    "selectors": r"EpollSelector",
    "socket": r"MSG_(?:NOSIGNAL|MORE|FASTOPEN|ERRQUEUE|CMSG_CLOEXEC)|SOCK_(?:CLOEXEC|NONBLOCK)|AF_(?:NETLINK|PACKET)"
    r"|TCP_(?:KEEPIDLE|USER_TIMEOUT|INFO|CORK|QUICKACK|DEFER_ACCEPT|CONGESTION)|SO_(?:PEERCRED|PASSCRED|PRIORITY|MARK)",
    "signal": r"pidfd_\w+|sig(?:timedwait|waitinfo)|SIG(?:RT\w+|PWR|POLL|CLD|STKFLT)",
    "time": r"pthread_getcpuclockid|CLOCK_(?:BOOTTIME|TAI)",
    "resource": r"prlimit|RUSAGE_THREAD|RLIMIT_(?:NICE|RT\w+|MSGQUEUE|SIGPENDING)",
    "fcntl": r"F_[GS]ETPIPE_SZ|F_\w*SEAL\w*|FICLONE\w*",
    "mmap": r"MAP_(?:POPULATE|STACK)|MADV_(?:\w*HUGEPAGE|DO\w*FORK|DO\w*DUMP|REMOVE)",
}
"""The names in each module that some supported Python lacks on macOS."""
LINUX_PATHS = re.compile(r"/(?:proc|sys|dev/shm)(?:/|$)")
LINUX_FUNCTIONS = {"prctl", "mallopt", "malloc_trim"}
SITE = Path(__file__).with_name("like_macos")
"""On ``PYTHONPATH``, this makes every interpreter call :func:`become_like_macos`."""


def become_like_macos():
    for module, pattern in LINUX_ONLY.items():
        names = vars(import_module(module))
        for name in [name for name in names if re.fullmatch(pattern, name)]:
            del names[name]
    selectors = import_module("selectors")
    selectors.DefaultSelector = selectors.PollSelector
    import_module("fcntl").F_FULLFSYNC = 51  # Linux rejects it, as some file systems do on macOS
    find_function, stat, socketpair = ctypes.CDLL.__getitem__, os.stat, socket.socketpair

    def find_unless_hidden(library, name):
        if name in LINUX_FUNCTIONS:
            raise AttributeError(name)
        return find_function(library, name)

    def check_path(path):
        if isinstance(path, str | Path) and LINUX_PATHS.match(str(path)):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)

    def check_event(event, arguments):
        if event in {"open", "os.listdir", "os.scandir", "os.mkdir"}:
            check_path(arguments[0])

    def pair(family=None, type=socket.SOCK_STREAM, proto=0):  # noqa: A002 -- the original's name
        if type == socket.SOCK_SEQPACKET:
            raise OSError(errno.EPROTONOSUPPORT, os.strerror(errno.EPROTONOSUPPORT))
        return socketpair(family, type, proto)

    ctypes.CDLL.__getitem__, socket.socketpair = find_unless_hidden, pair
    os.stat = lambda path, **options: check_path(path) or stat(path, **options)
    sys.addaudithook(check_event)
    _import_platform_as("darwin")


def become_like_windows():
    sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "pwd", "grp", "uvloop"]))
    del os.fork, os.register_at_fork, import_module("select").poll
    import_module("asyncio")  # it would import Windows's own modules
    sys.platform = "win32"


def _import_platform_as(name):
    """Only the product sees the other name, because libraries would import that system's own modules."""
    real, sys.platform = sys.platform, name
    try:
        import_module("raftkv.platform")
    finally:
        sys.platform = real
