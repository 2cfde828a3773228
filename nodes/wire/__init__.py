"""The messages that the gateway, the banks and the auditor have in common.

`codec` converts them to and from the records of `nodes.core`. `validation` checks what a bank reports about
itself. Conversions that only one node needs are in that node's own ``codec`` module.
"""
