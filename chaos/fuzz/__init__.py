"""The command fuzzer (``raftkv fuzz``): applies generated commands to replicas and checks that they agree.

Generation depends only on the seed, never on replies, so any subset of a case can be replayed:

* ``syntax`` parses a command's declared syntax, ``arguments`` holds values for its placeholders, and ``calls`` combines
  the two;
* ``lua`` and ``payloads`` generate scripts and RESTORE payloads;
* ``cases`` arranges calls into log entries.

``modes`` lists the ways to run a case: ``replicated``, ``single``, ``eventual``, ``sharded``, ``proxy``,
``tiered``, ``extensions`` and ``processes``. ``checks``, ``spilling`` and ``oracles`` hold their assertions, ``shrink``
minimises a failing case and ``search`` runs the seeds.
"""
