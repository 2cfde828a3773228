"""A temporary cluster, a workload, a checker and a report."""
