"""Folders that tests need wherever they are in the tree."""

from pathlib import Path

APPS = Path(__file__).with_name("apps")
"""The working directory for commands that name a test app as ``MODULE:APP``."""
TYPED = Path(__file__).with_name("typed")
"""Programs that tests give to type checkers."""
