"""The example shop.

shop      the shop itself: one file to copy, which imports nothing from this project
launcher  what `cluster shop` prepares for it as the demo merchant
"""
