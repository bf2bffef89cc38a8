"""Generate the classes for threads from those for asyncio: ``python tools/sync_faces.py``.

Only the asyncio classes are written by hand. Their twins for threads have the same methods without `await`, and stand
in a file of the same name in the package's ``_sync`` folder. The client's twin is ``api/client.py``.

Code that really differs has its own classes, named Task… and Thread…, or a comment ``# threads:`` with the line for
threads. An ``if`` with the comment ``# only asyncio`` and one statement is left out. So is a paragraph of a
docstring that begins with "asyncio:".
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "src" / "quorate"
PACKAGES = ("api", "mapping", "recipes", "replicated", "services")
CLIENT = PACKAGE / "api" / "aio_client.py"
HEAD = '"""{subject} for threads. Generated from {source} by tools/sync_faces.py. Do not edit."""\n\n'
EXTRA_IMPORTS = "from quorate.recipes._grant import thread_owner, thread_owner_number\n"
"""Names that the rules bring in. Those that a file does not need are dropped."""

RULES = [
    (r"(?m)^ *if .*:  # only asyncio\n.*\n", ""),
    (r"(?m)^( *)(\w+) = (.*)\n\1return \2$", r"\1return \3"),
    (r"(?m)^( *)\S.*# threads: (.*)$", r"\1\2"),
    (r"-> Opening\[(.*)\]:", r"-> \1:"),
    (r"\n *@opening(?=\n)", ""),
    (r"\n\n +asyncio:(?: .+\n)(?: +\S.*\n)*?(?=\n| *\"\"\")", "\n"),
    (r"\basync (?=def |with |for )", ""),
    (r"\bawait future\b", "future.result()"),
    (r"\bawait ", ""),
    (r"\b__a(enter|exit|iter|next)__", r"__\1__"),
    (r"\bStopAsyncIteration\b", "StopIteration"),
    (r"\bAsync(?=[A-Z])", ""),
    (r"\bTask(?=[A-Z])", "Thread"),
    (r"\bquorate\.aio\b", "quorate"),
    (r"\b_current_task\(\)", "thread_owner_number()"),
    (r"\basyncio\.current_task\(\)", "thread_owner()"),
    (r", \*, waker: Runner \| None = None", ""),
    (r"\basyncio\.Future\b", "Future"),
    (r"\bimport asyncio\n", "from quorate.client.flow import Future\n"),
    (r"\btask(?=s?\b)", "thread"),
]


def without_brackets(text: str) -> str:
    """Remove the brackets around ``(await something).attribute``."""
    while bracket := re.search(r"(?<![\w)\]])\(await ", text):  # not the brackets of a call
        start = bracket.start()
        depth, end = 0, start
        while depth or end == start:
            depth += (text[end] == "(") - (text[end] == ")")
            end += 1
        text = f"{text[:start]}{text[start + 7 : end - 1]}{text[end:]}"
    return text


def for_threads(text: str) -> str:
    """Return the source of an asyncio class as one for threads."""
    text = without_brackets(text)
    for pattern, replacement in RULES:
        text = re.sub(pattern, replacement, text)
    return text


def tidy(text: str) -> str:
    """Sort and drop imports, and format."""
    for arguments in (["check", "-q", "--fix", "--select", "F401,I"], ["format", "-q"]):
        command = [sys.executable, "-m", "ruff", *arguments, "--stdin-filename", str(PACKAGE / "x.py"), "-"]
        text = subprocess.run(command, input=text, capture_output=True, text=True, check=True).stdout
    return text


def asyncio_classes(tree: ast.Module) -> list[ast.ClassDef]:
    return [node for node in tree.body if isinstance(node, ast.ClassDef) and node.name.startswith("Async")]


def module_of(path: Path) -> str:
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)


def twin_of(source: Path) -> Path:
    """Return the path of the file that is generated from this one."""
    return source.with_name("client.py") if source == CLIENT else source.parent / "_sync" / source.name


SOURCES = [
    path
    for package in PACKAGES
    for path in sorted((PACKAGE / package).glob("*.py"))
    if path == CLIENT or re.search(r"(?m)^class Async", path.read_text(encoding="utf-8"))
]
TWIN_MODULES = {module_of(source): module_of(twin_of(source)) for source in SOURCES}


def import_for_threads(node: ast.Import | ast.ImportFrom) -> str:
    """Return statements that import the same names, with the twin in place of each class for asyncio."""
    if isinstance(node, ast.Import):
        return f"{ast.unparse(node)}\n"
    lines = []
    for alias in node.names:
        name = alias.asname or alias.name
        if name.startswith("Async") and node.module in TWIN_MODULES:
            lines.append(f"from {TWIN_MODULES[node.module]} import {for_threads(name)}\n")
        else:
            lines.append(f"from {node.module} import {re.sub(r'^Task(?=[A-Z])', 'Thread', ast.unparse(alias))}\n")
    return "".join(lines)


def shared_names(tree: ast.Module) -> list[str]:
    """Return the names that a module defines for both kinds of classes."""
    names = []
    for node in tree.body:
        if isinstance(node, (ast.ClassDef, ast.FunctionDef)):
            names.append(node.name)
        elif isinstance(node, ast.TypeAlias):
            names.append(node.name.id)
        elif isinstance(node, (ast.Assign, ast.AnnAssign)):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names += [target.id for target in targets if isinstance(target, ast.Name)]
    return [name for name in names if not name.startswith(("Async", "__"))]


def generated_client() -> str:
    """Return the client for threads, which is the twin of a whole file."""
    text = CLIENT.read_text(encoding="utf-8")
    text = text[text.index("from __future__") :]
    for module, twin in TWIN_MODULES.items():
        text = text.replace(f"from {module} import Async", f"from {twin} import Async")
    return tidy(HEAD.format(subject="The client", source=CLIENT.name) + for_threads(text))


def generated(source: Path) -> str:
    """Return what the twin of a file should contain."""
    if source == CLIENT:
        return generated_client()
    text = source.read_text(encoding="utf-8")
    tree, lines = ast.parse(text), text.splitlines(keepends=True)
    imports = [import_for_threads(node) for node in tree.body if isinstance(node, (ast.Import, ast.ImportFrom))]
    imports += [f"from {module_of(source)} import {name}\n" for name in shared_names(tree)]
    names, classes = [], []
    for node in asyncio_classes(tree):
        first = min([node.lineno, *(decorator.lineno for decorator in node.decorator_list)])
        names.append(for_threads(node.name))
        classes.append(for_threads("".join(lines[first - 1 : node.end_lineno])))
    head = HEAD.format(subject="Classes", source=source.relative_to(PACKAGE).as_posix())
    return tidy("\n\n".join([head + "".join(imports) + EXTRA_IMPORTS, f"__all__ = {sorted(names)}\n", *classes]))


def main() -> None:
    for source in SOURCES:
        twin, text = twin_of(source), generated(source)
        if not twin.exists() or text != twin.read_text(encoding="utf-8"):
            twin.write_text(text, encoding="utf-8")
            print(f"generated {twin.relative_to(PACKAGE.parents[1])}")


if __name__ == "__main__":
    main()
