"""Reads a real bank's statements for the console and the command, and describes their `transfers`.

`upload` makes one statement of the files that staff chose. It unpacks `archives`, reads each file's `xml_records`
with `camt`, and joins the `pages`.
"""
