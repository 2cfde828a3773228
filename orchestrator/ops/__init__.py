"""The state of a cluster and the records of its nodes, from running nodes or from the files of stopped ones."""
