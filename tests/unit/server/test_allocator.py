"""Memory that one thread allocated is reused by another."""

from __future__ import annotations

import subprocess
import sys

from raftkv.server.memory import allocator

VALUES, VALUE_BYTES = 10_000, 2000
PROGRAM = f"""
import os, runpy, threading

def resident():
    return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

def write(numbers):
    for number in numbers:
        values[number] = b"v" * size

runpy.run_path({allocator.__file__!r})["use_one_arena"]()
values, size = {{}}, {VALUE_BYTES}
loader = threading.Thread(target=write, args=[range({VALUES})])
loader.start()
loader.join()
before = resident()
write(number for number in range({VALUES}) if number % 10)
print(resident() - before)
"""


def test_overwriting_values_that_a_thread_loaded_takes_no_more_memory():
    grown = int(subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=True).stdout)
    assert grown < VALUES * VALUE_BYTES // 10
