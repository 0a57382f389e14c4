"""A package, so that its tests share one browser and one cluster, which stop when the last of them ends."""
