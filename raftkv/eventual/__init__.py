"""Eventual databases: every node takes writes at any time, and all come to the same state.

The commands are those of :mod:`raftkv.commands`, on values that look like the plain ones. What a command changed becomes
an *operation*, which says what was written and which earlier writes it took the place of; operations reach every node,
and whatever was written without knowledge of each other is joined by the rules in ``docs/eventual.md``.

From the ground up:

* ``stamps``: when and where something was written; what a node has heard of;
* ``figures``: exact sums of what Redis writes as numbers;
* ``cells``: what was written at one place (a string, a field, a member), and how that is joined;
* ``contents``: strings, hashes, sets, sorted sets and lists, made of cells;
* ``operations``: what travels and is logged;
* ``entries``, ``view``, ``store``: all of it by key, as the commands see it;
* ``capture``, ``usual``: from what a command has changed to an operation;
* ``digests``, ``recency``, ``garbage``: what keeps the cost of a change independent of the size of a value;
* ``quarantine``: keys that an unexpected exception has made unusable on this node;
* ``chunks``, ``merging``: a full sync in bounded steps, at the sender and at the receiver;
* ``retention``: when expired keys and tombstones are removed, also while a member is absent;
* ``messages``, ``feed``, ``exchange``: what members tell each other, and when.

Nothing here reads a clock, the network or a file but by what is passed in.
"""
