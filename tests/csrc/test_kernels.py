"""Compile and run the unit tests and fuzzers of csrc with the installed compilers."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

CSRC = Path(__file__).resolve().parents[2] / "csrc"
TESTS = CSRC / "tests"
CORPUS = Path(__file__).parents[1] / "fuzz" / "corpus"
KERNELS = sorted(CSRC.glob("*.c"))
WARNINGS = ["-std=gnu23", "-Wall", "-Wextra", "-Wconversion", "-Werror"]
COMPILERS = [name for name in ("gcc", "clang-22") if shutil.which(name)]


def run(*command: str | Path, cwd: Path | None = None) -> None:
    arguments = [str(part) for part in command]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=100, cwd=cwd)
    assert done.returncode == 0, f"{' '.join(arguments)}\n{done.stdout}{done.stderr}"[-6000:]


def kernels_of(test: Path) -> list[Path]:
    """Return the kernels that implement the headers that a test includes, directly or not."""
    implementations: dict[Path, list[Path]] = {}
    for kernel in KERNELS:
        header = kernel.with_suffix(".h")
        for source in [header] if header.exists() else included(kernel):
            implementations.setdefault(source, []).append(kernel)
    kernels: set[Path] = set()
    waiting = [test]
    while waiting:
        for file in included(waiting.pop()):
            more = {file, *implementations.get(file, [])} - kernels
            kernels |= more
            waiting += more
    return [kernel for kernel in KERNELS if kernel in kernels]


def included(file: Path) -> list[Path]:
    """Return the files of this repository that a file includes."""
    return [(file.parent / name).resolve() for name in re.findall(r'^#include "(.+)"', file.read_text(), re.M)]


@pytest.mark.skipif(not COMPILERS, reason="no C compiler on this machine")
@pytest.mark.parametrize("test", sorted(TESTS.glob("test_*.c")), ids=lambda path: path.stem)
def test_unit(test: Path, tmp_path: Path) -> None:
    program = tmp_path / test.stem
    run(COMPILERS[0], *WARNINGS, "-O1", test, *kernels_of(test), "-lpthread", "-o", program)
    run(program, cwd=tmp_path)


def without_random_addresses(*command: str | Path) -> list[str | Path]:
    """Return a command that runs without address randomization, which can conflict with ThreadSanitizer."""
    return ["setarch", os.uname().machine, "-R", *command]


@pytest.fixture(scope="session")
def thread_sanitizer(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Skip tests if the compiler or the system does not support ThreadSanitizer."""
    source = tmp_path_factory.mktemp("races") / "nothing.c"
    source.write_text("int main(void) { return 0; }\n")
    try:
        run(COMPILERS[0], "-fsanitize=thread", source, "-o", source.with_suffix(""))
        run(*without_random_addresses(source.with_suffix("")))
    except AssertionError, OSError:
        pytest.skip("ThreadSanitizer does not work here")


@pytest.mark.slow
@pytest.mark.skipif(not COMPILERS, reason="no C compiler on this machine")
@pytest.mark.parametrize("name", ["mailbox", "poller", "pool", "tree"])
def test_kernel_has_no_data_race(name: str, thread_sanitizer: None, tmp_path: Path) -> None:
    """Check the kernels that threads share. tests/nightly/threads checks everything."""
    program = tmp_path / name
    test = TESTS / f"test_{name}.c"
    run(
        COMPILERS[0],
        "-std=gnu23",
        "-O1",
        "-g",
        "-fsanitize=thread",
        test,
        *kernels_of(test),
        "-lpthread",
        "-o",
        program,
    )
    run(*without_random_addresses(program), cwd=tmp_path)


@pytest.mark.slow
@pytest.mark.skipif(not COMPILERS, reason="no C compiler on this machine")
@pytest.mark.parametrize("name", ["pool", "tree"])
def test_no_freed_block_of_a_pool_is_used(name: str, tmp_path: Path) -> None:
    test, program = TESTS / f"test_{name}.c", tmp_path / name
    sanitize = ["-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
    run(COMPILERS[0], "-std=gnu23", "-O1", "-g", *sanitize, test, *kernels_of(test), "-lpthread", "-o", program)
    run(*without_random_addresses(program), cwd=tmp_path)


@pytest.mark.parametrize("compiler", COMPILERS)
@pytest.mark.parametrize("source", KERNELS, ids=lambda path: path.name)
def test_compiles_without_a_warning(source: Path, compiler: str) -> None:
    run(compiler, *WARNINGS, "-O2", "-fsyntax-only", source)


@pytest.mark.parametrize("compiler", COMPILERS)
@pytest.mark.parametrize("header", sorted(CSRC.glob("*.h")), ids=lambda path: path.name)
def test_header_compiles_as_cpp(header: Path, compiler: str) -> None:
    """Cython's modules are C++ and include these headers."""
    run(compiler, "-x", "c++", "-std=gnu++23", *WARNINGS[1:], "-O2", "-fsyntax-only", "-include", header, os.devnull)


@pytest.mark.slow
@pytest.mark.skipif("clang-22" not in COMPILERS, reason="libFuzzer needs clang-22")
@pytest.mark.parametrize("fuzzer", sorted(TESTS.glob("fuzz_*.c")), ids=lambda path: path.stem)
def test_fuzz(fuzzer: Path, tmp_path: Path) -> None:
    """Fuzz for a limited time. QUORATE_FUZZ_SECONDS makes it longer."""
    program = tmp_path / fuzzer.stem
    inputs = [fuzzer, *kernels_of(fuzzer), "-lpthread"]
    sanitize = "-fsanitize=fuzzer,address,undefined"
    run("clang-22", *WARNINGS, "-O1", "-g", sanitize, "-fno-sanitize-recover=all", *inputs, "-o", program)
    seconds = os.environ.get("QUORATE_FUZZ_SECONDS", "")
    bound = f"-max_total_time={seconds}" if seconds else "-runs=20000"
    corpus = tmp_path / "corpus"
    corpus.mkdir()
    known = [corpus for corpus in [CORPUS / fuzzer.stem] if corpus.is_dir()]
    # The peak memory of a process includes that of its parent before the fork, so limit single allocations instead.
    limits = ["-max_len=2048", "-timeout=10", "-rss_limit_mb=0", "-malloc_limit_mb=2048"]
    run(program, bound, *limits, "-seed=1", f"-artifact_prefix={tmp_path}/", corpus, *known)
