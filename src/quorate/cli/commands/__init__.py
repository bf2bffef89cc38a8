"""The commands of ``quorate``: one module or package for each command or family of commands.

These modules are imported on demand. This file imports none of them, so that a small command starts quickly.
"""
