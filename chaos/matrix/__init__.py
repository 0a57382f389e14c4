"""The crash matrix: injects every kind of disk fault at every file operation of the production code.

A *scenario* runs production code on a simulated disk (:class:`chaos.disk.Disk`): a log, a snapshot store, a data
directory, a single node, or a follower in a cluster. It first runs without faults. Each mutating call in that run is a
*failpoint*, named after the phase, the operation and the kind of file (``roll: rename spare -> segment``). The scenario
is then rerun for each failpoint and fault: a process kill, a power cut, a full disk, an I/O error or a bit flip.
Afterwards production code reopens the files, and the scenario checks that:

* acknowledged data is present exactly once, in order and unchanged, and nothing else has appeared;
* or else the node refuses to start, with an error that names the problem;
* the recovered state is durable: a second power cut right after recovery changes nothing;
* the storage is usable again, and new writes are as safe as before.

:mod:`chaos.matrix.sites` finds every mutating call in the source, and a test fails if no scenario reaches one of them.
Injected bugs (:mod:`chaos.matrix.injected_bugs`) show that the matrix can detect failures.

``raftkv matrix`` prints the results. docs/internals/storage.md explains what they do and do not prove.
"""
