"""Makes Python's allocations fail, for tests that take the ``allocation_hooks`` fixture.

CPython's hooks apply to every thread. A failure that hits the thread through which a pytest-xdist worker receives its
tests ends the whole run. Such a test therefore runs in a forked child, which has no other threads.
"""

from __future__ import annotations

import inspect
import os
import signal
import traceback

import pytest


@pytest.fixture
def allocation_hooks():
    """Return the module with ``set_nomemory`` and ``remove_mem_hooks``."""
    return pytest.importorskip("_testcapi", reason="this Python comes without its test modules")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    if "allocation_hooks" not in pyfuncitem.fixturenames:
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}
    if failure := run_in_child(lambda: pyfuncitem.obj(**arguments)):
        pytest.fail(failure, pytrace=False)
    return True


def run_in_child(function):
    """Call ``function`` in a forked child. Return a description of its failure, or an empty string."""
    reader, writer = os.pipe()
    pid = os.fork()
    if not pid:
        status = 1
        try:
            function()
            status = 0
        except BaseException:  # noqa: BLE001 -- pytest.fail raises no Exception
            os.write(writer, traceback.format_exc().encode())
        finally:
            os._exit(status)
    os.close(writer)
    try:
        with os.fdopen(reader, encoding="utf-8") as pipe:
            report = pipe.read()
    except BaseException:  # a timeout or Ctrl-C
        os.kill(pid, signal.SIGKILL)
        raise
    finally:
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return f"the child ended with code {code}\n{report}" if code else ""
