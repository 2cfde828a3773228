"""The screens of whoever runs the cluster: the `overview`, `in_doubt` payments and the demo's `chaos`.

`attention` finds the waiting work with which the overview begins.
"""
