"""Eventually consistent databases built on CRDTs: every node accepts writes at any time, and replicas converge.

The ordinary handlers of :mod:`raftkv.commands` run on CRDT values that subclass the plain value types. Each change
becomes an *operation*, which records what was written and which earlier writes it supersedes. Operations replicate
asynchronously to every node. Concurrent writes are merged by the rules in ``docs/guides/eventual.md``.

Modules, from the lowest layer up:

* ``timestamps``: hybrid logical clock timestamps (which also serve as dots) and version vectors;
* ``exact_numbers``: exact arithmetic for counters;
* ``cells``: the register and counter state of one string, field or member, and how replicas merge it;
* ``contents``: CRDT strings, hashes, sets, sorted sets and lists, built from cells;
* ``operations``: the replication and log format;
* ``entries``, ``view``, ``store``: CRDT state by key, and the databases that commands run on;
* ``packing``, ``recent_keys``: the compact form of a small container that is not being written;
* ``capture``, ``fast_writes``, ``creations``: conversion of a command's changes into operations;
* ``lifetimes``: which data a deadline removes, if a key holds values that were created independently;
* ``digests``, ``recency``, ``garbage``: structures that keep the cost of a change independent of the value's size;
* ``quarantine``, ``key_logs``: keys that an unexpected exception has made unusable on this node;
* ``chunks``, ``merging``: a full sync in bounded steps, at the sender and at the receiver;
* ``retention``: garbage collection of expired keys and tombstones, including while a member is absent;
* ``messages``, ``backlog``, ``replication``: the replication and anti-entropy protocol between members;
* ``held_slots``: in a sharded cluster, the slots that this member serves, and the keys that move with them.

The package does no I/O: the clock, the network and the log are passed in as callables.
"""
