"""How the documentation is built: Sphinx reads Markdown (MyST), and the reference from docstrings of what is installed.

pip install '.[docs]' && sphinx-build -W -n docs docs/_build
"""

from __future__ import annotations

import re
from typing import Any

from sphinx.addnodes import desc_signature

from quorate import __version__

project = "Quorate"
copyright = "the Quorate contributors"
release = version = __version__

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
myst_enable_extensions = ["dollarmath", "colon_fence", "deflist"]
myst_heading_anchors = 3
exclude_patterns = ["_build"]

html_theme = "furo"
html_title = f"Quorate {release}"
html_show_sphinx = False

# This default overrides a list of names after :members: on a page. To hide a member, name it in :exclude-members:, or
# put :meta private: into its docstring.
autodoc_default_options = {"members": True}
autodoc_member_order = "bysource"
autodoc_typehints = "signature"
maximum_signature_line_length = 100  # a longer signature has one parameter on each line
python_use_unqualified_type_names = True
# Types that have no page here: of the standard library (whose pages would need the network), and type variables.
# The page on raft is written by hand, in tables, so that its names are no targets.
nitpick_ignore_regex = [("py:.*", r"(?!quorate\.).*"), ("py:.*", r"quorate\.raft\..*")]


def link_results_as_files(app: Any, page: str, source: list[str]) -> None:
    """The files of bench/results are not pages of the manual, so links to them become downloads."""
    source[0] = re.sub(r"\]\(((?:\.\./)+bench/results/[\w-]+\.md)\)", r"](path:\1)", source[0])


def is_in_signature(app: Any, domain: Any, node: Any) -> bool | None:
    """Suppress the warning for a type in a signature that has no page, such as a type variable. Prose must link."""
    while node is not None and not isinstance(node, desc_signature):
        node = node.parent
    return True if node is not None else None


def setup(app: Any) -> None:
    app.connect("warn-missing-reference", is_in_signature)
    app.connect("source-read", link_results_as_files)
