"""Generate the classes for threads from those for asyncio: ``python tools/sync_faces.py``.

Only the asyncio classes are written by hand. Their twins for threads have the same methods without `await`. Most follow
at the end of the same file; the client has a file of its own. What truly differs has its own classes, which are named
Task… and Thread…, or a comment ``# threads:`` with the line for threads. In a docstring, a paragraph that begins with
"asyncio:" is about asyncio alone.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "src" / "quorate"
SOURCES = sorted(path for name in ("api", "mapping", "recipes", "services") for path in (PACKAGE / name).glob("*.py"))
CLIENT = PACKAGE / "api" / "client.py"
CLIENT_SOURCE = PACKAGE / "api" / "aio_client.py"
MARK = "# Generated from the asyncio classes above by tools/sync_faces.py. Do not edit.\n"
CLIENT_HEAD = '"""The client for threads. Generated from aio_client.py by tools/sync_faces.py. Do not edit."""\n\n'

RULES = [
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
    (r"\b_current_task\(\)", "get_ident()"),
    (r"\basyncio\.current_task\(\)", "threading.current_thread()"),
    (r", \*, waker: Runner \| None = None", ""),
    (r"\basyncio\.Future\b", "Future"),
    (r"\bimport asyncio\n", "from quorate.client.flow import Future\n"),
    (r"\btask(?=s?\b)", "thread"),
]


def without_brackets(text: str) -> str:
    """Remove the brackets around ``(await something).attribute``."""
    while (start := text.find("(await ")) >= 0:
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


def generated(path: Path) -> str:
    """Return what a file should contain."""
    if path == CLIENT:
        source = CLIENT_SOURCE.read_text(encoding="utf-8")
        return tidy(CLIENT_HEAD + for_threads(source[source.index("from __future__") :]))
    source = path.read_text(encoding="utf-8")
    by_hand = source.partition(MARK)[0].rstrip() + "\n"
    lines = by_hand.splitlines(keepends=True)
    classes = []
    for node in ast.parse(by_hand).body:
        if isinstance(node, ast.ClassDef) and node.name.startswith("Async"):
            first = min([node.lineno, *(decorator.lineno for decorator in node.decorator_list)])
            classes.append(for_threads("".join(lines[first - 1 : node.end_lineno])))
    return tidy("\n\n".join([by_hand, MARK + "\n", *classes])) if classes else source


def main() -> None:
    for path in SOURCES:
        text = generated(path)
        if text != path.read_text(encoding="utf-8"):
            path.write_text(text, encoding="utf-8")
            print(f"generated {path.relative_to(PACKAGE.parents[1])}")


if __name__ == "__main__":
    main()
