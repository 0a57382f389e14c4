"""Detection and repair of damaged disks, diverged replicas and entries that fail to apply."""
