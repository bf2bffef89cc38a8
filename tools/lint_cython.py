"""Run cython-lint on whole modules: ``python tools/lint_cython.py [FOLDER...]``.

On its own, cython-lint does not look into a .pxi file or at the imports of a .pxd file, and it passes a file that it
cannot parse. This script gives it each module with the includes expanded, and reports each finding at its original
line. The comment ``# no-cython-lint`` excuses a line.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

TREE = Path(__file__).resolve().parents[1]
FOLDERS = [TREE / name for name in ("src", "bench", "tests", "tools", "examples")]
INCLUDE = re.compile(r"""include ["'](.+?)["']""")
CIMPORT = re.compile(r"^from ([\w.]+) cimport (\([^)]*\)|.*)", re.M)
FINDING = re.compile(r".*/(\d+)/[^/]+?:(\d+):\d+: (.*)")


class Line(NamedTuple):
    path: Path
    number: int
    text: str


def expand(path: Path) -> Iterator[Line]:
    """Yield the lines of a file as the compiler reads them."""
    for number, text in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        if include := INCLUDE.match(text):
            yield from expand((path.parent / include[1]).resolve())
        else:
            yield Line(path, number, text)


def is_intended(line: Line, message: str) -> bool:
    """Return whether a finding follows from the way in which these modules are written."""
    if message == "pointless string statement":
        return line.number == 1  # the docstring of an included file
    if message.startswith("Loop control variable"):
        return " in range(" in line.text  # a counter that is declared with a C type
    return "shadows global import" in message  # all files of a module share its imports


def run_cython_lint(modules: dict[Path, list[Line]]) -> Iterator[str]:
    """Yield the findings of cython-lint, and anything else that it prints."""
    sources = list(modules.values())
    with tempfile.TemporaryDirectory() as folder:
        copies = [Path(folder, str(index), path.name) for index, path in enumerate(modules)]
        for copy, lines in zip(copies, sources, strict=True):
            copy.parent.mkdir()
            copy.write_text("".join(f"{line.text}\n" for line in lines), encoding="utf-8")
        command = [sys.executable, "-m", "cython_lint.cython_lint", "--no-pycodestyle", *map(str, copies)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    for output in result.stdout.splitlines():
        if finding := FINDING.fullmatch(output):
            line = sources[int(finding[1])][int(finding[2]) - 1]
            if not is_intended(line, finding[3]):
                yield f"{line.path}:{line.number}: {finding[3]}"
        else:
            yield output
    if result.returncode and (result.stderr or not result.stdout):
        yield f"cython-lint failed with exit code {result.returncode}: {result.stderr}"


def code_of(lines: list[Line]) -> str:
    """Return the lines without comments and docstrings, and without those that are excused."""
    code = "\n".join(line.text.partition("#")[0] for line in lines if "# no-cython-lint" not in line.text)
    return re.sub(r'""".*?"""', "", code, flags=re.S)


def find_unused_cimports(modules: dict[Path, list[Line]]) -> Iterator[str]:
    """Yield the cimports of .pxd files that neither the file, nor its module, nor another module uses."""
    code = {path: code_of(lines) for path, lines in modules.items()}
    cimports = [(path, match[1], match[2]) for path, text in code.items() for match in CIMPORT.finditer(text)]

    def uses_of(path: Path) -> Iterator[str]:
        """Yield the code that can use the names of a file."""
        for user in {path, path.with_suffix(".pyx")}:
            yield CIMPORT.sub("", code.get(user, ""))
        if (typed := path.with_suffix(".py")).exists():  # the .pxd file gives it its C types
            yield code_of(list(expand(typed)))
        for user, module, names in cimports:
            if path.suffix == ".pxd" and f".{module}".endswith(f".{path.parent.name}.{path.stem}"):
                yield from uses_of(user) if names.strip() == "*" else [names]

    for path in (path for path in modules if path.suffix == ".pxd"):
        used = set(re.findall(r"\w+", " ".join(uses_of(path))))
        for _, names in CIMPORT.findall(code[path]):
            for name in re.findall(r"(\w+)\s*(?:,|\)|$)", names):
                if name not in used:
                    yield f"{path}: '{name}' imported but unused"


def lint(folders: list[Path]) -> list[str]:
    """Return the findings in all Cython files of some folders."""
    paths = sorted(
        path.resolve() for folder in folders for kind in ("pyx", "pxd", "pxi") for path in folder.rglob(f"*.{kind}")
    )
    modules = {path: list(expand(path)) for path in paths if path.suffix != ".pxi"}
    if not modules:
        return [f"no Cython module in {', '.join(map(str, folders))}"]
    included = {line.path for lines in modules.values() for line in lines}
    orphans = [f"{path}: no module includes this file" for path in paths if path not in {*modules, *included}]
    return [*orphans, *run_cython_lint(modules), *find_unused_cimports(modules)]


def main() -> int:
    findings = lint([Path(argument) for argument in sys.argv[1:]] or FOLDERS)
    for finding in findings:
        print(finding.removeprefix(f"{TREE}/"))
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
