"""The protobuf messages that the gateway, the banks and the auditor share.

`codec` converts these messages to and from the records of `nodes.core`. `validation` checks the data that a bank
reports about itself. A conversion that only one node needs is in that node's own package.
"""
