"""The Kubernetes operator: see docs/operations/operator.md.

Each pass reads a cluster's objects and asks its nodes (``observe``), computes the next steps as a pure function of that
observation (``plan``), and performs them (``reconcile``). Nothing is kept in memory between passes, and every step can be
repeated, so the process may be killed at any time. What must outlive a pass is in the cluster's ``record``. Autopilot
in the server makes membership changes and restarts safe, and ``guard`` protects the volumes.
"""
