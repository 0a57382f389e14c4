"""The command fuzzer (``raftkv fuzz``): generated commands, applied to replicas that must agree.

Generation depends on the seed alone, never on replies, so any subset of a case can be replayed:

* ``syntax`` parses a command's declared syntax, ``words`` holds values for its placeholders, and ``calls`` joins both;
* ``lua`` and ``payloads`` make scripts and RESTORE payloads;
* ``cases`` arranges calls into log entries.

``modes`` lists the ways to run a case: ``replicated``, ``single``, ``eventual`` and ``processes``. ``checks`` holds what
they share, ``shrink`` minimises a failure and ``search`` runs the seeds.
"""
