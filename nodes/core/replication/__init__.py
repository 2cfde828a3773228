"""Leader election by a `lease`, which `partitions` extends to partial network partitions."""
