"""The screens of whoever runs the cluster: the `overview`, `in_doubt` payments and the demo's `chaos`."""
