"""WebAssembly plugins.

A plugin never runs in apply, because the point at which it runs out of fuel or stack differs between wasmtime releases,
and replicas would diverge. It runs on the node that receives the call, and only its writes enter the log.

====================  ======================================================================
``service``           The node's component: loads and deletes plugins, and admits calls
``call``              One call as an optimistic transaction: WATCH, run, commit, retry
``sandbox``           A thread that runs plugins, controlled from the event loop
``invocation``        The host functions and their limits, for one run
``values``            The layout of values in a plugin's memory
``compiler``          Compiles modules in a child process, and caches the machine code
``engine, runtime``   The only modules that import wasmtime, which happens on first use
====================  ======================================================================
"""

from raftkv.server.plugins.call import CallRequest
from raftkv.server.plugins.service import PluginService
from raftkv.server.plugins.values import pack

__all__ = ["CallRequest", "PluginService", "pack"]
