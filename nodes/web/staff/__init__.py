"""The pages for operators and auditors. `app` adds them to the customers' pages, and they share one `state`.

`monitor` collects the cluster's recent history, `demo_load` pays in the demo, and `people` names accounts' owners.
"""
