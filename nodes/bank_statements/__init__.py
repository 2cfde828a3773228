"""Reads a real bank's statements for the console and the command, and describes their `transfers`.

`upload` makes one statement of the files that staff chose. It unpacks `archives`, and reads each file with `camt`.
"""
