"""The extension modules and their flags; everything else is in pyproject.toml.

Each ``.pyx`` under ``src/quorate`` is one extension module, with the ``.pxi`` files that it includes. It names the csrc
kernels that it uses in its first lines (``# distutils: sources = csrc/xxh3.c``), so that this file needs no list. Each
kernel is compiled once, and its object is linked to every module that names it.

The variable QUORATE_BUILD picks the flags:

    release    what users get (the default)
    dev        debug without optimization, for developers: a changed line is quick to compile
    debug      assertions of the C++ library, heavy invariants, the switch for protocol mutations; waits by poll(2)
    sanitize   debug, under AddressSanitizer and UndefinedBehaviorSanitizer
    thread     debug, under ThreadSanitizer
    coverage   line tracing of the Cython code; the generated C++ stays beside the .pyx
    gcov       counts of lines by the compiler, which sees threads that Python does not know (tests/nightly/coverage)

With QUORATE_PORTABLE=1, any of these builds does without the facilities of Linux that macOS lacks (csrc/system.h).
"""

import gc
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

C_STANDARD, CPP_STANDARD = "-std=gnu23", "-std=gnu++23"


def require_compiler() -> None:
    """Stop with the name of the package to install if a compiler is missing or old, or Python's headers are missing."""
    for language, variable, standard in ("c", "CC", C_STANDARD), ("c++", "CXX", CPP_STANDARD):
        compiler = shlex.split(os.environ.get(variable) or sysconfig.get_config_var(variable))
        if not shutil.which(compiler[0]):
            raise SystemExit(
                f"cannot build quorate: the compiler {compiler[0]!r} is not on PATH; install g++ (Debian, Ubuntu, "
                "Alpine), gcc-c++ (Fedora, RHEL) or the Xcode command line tools (macOS)"
            )
        flags = [*shlex.split(os.environ.get("CFLAGS", "")), "-I", sysconfig.get_path("include")]
        probe = [*compiler, *flags, standard, "-fsyntax-only", "-x", language, "-"]
        result = subprocess.run(probe, input="#include <Python.h>\n", stderr=subprocess.PIPE, text=True, check=False)
        if result.returncode and standard in result.stderr:
            raise SystemExit(
                f"{result.stderr}cannot build quorate: the compiler is too old for {standard}; install GCC 16, and put "
                "it first on PATH or name it in the variables CC and CXX"
            )
        if result.returncode and "Python.h" not in result.stderr:
            raise SystemExit(
                f"{result.stderr}cannot build quorate: the compiler {compiler[0]!r} does not work; check the variables "
                f"{variable} and CFLAGS, or install build-essential (Debian, Ubuntu)"
            )
        if result.returncode:
            raise SystemExit(
                f"{result.stderr}cannot build quorate: Python's headers are missing; install "
                f"python{sysconfig.get_python_version()}-dev (Debian, Ubuntu), python3-devel (Fedora, RHEL) or "
                "python3-dev (Alpine)"
            )


require_compiler()  # first, so that nobody waits or reads a traceback for this

import Cython  # noqa: E402
from Cython.Build import cythonize  # noqa: E402
from Cython.Build.Dependencies import DependencyTree  # noqa: E402
from setuptools import Extension, setup  # noqa: E402
from setuptools.command.build_ext import build_ext  # noqa: E402
from setuptools.modified import newer_group  # noqa: E402

SANITIZE = ["-fsanitize=address,undefined"]
THREAD = ["-fsanitize=thread"]
BUILDS = {
    "release": (["-O3", "-g0", "-Wno-all"], []),  # warnings take time, and the other builds show them
    "dev": (["-O0", "-g1"], []),
    "debug": (["-O1", "-g"], []),
    "sanitize": (["-Og", "-g1", "-fno-omit-frame-pointer", "-fno-sanitize-recover=undefined", *SANITIZE], SANITIZE),
    "thread": (["-O1", "-g", "-fno-omit-frame-pointer", *THREAD], THREAD),
    "coverage": (["-O0", "-g"], []),
    "gcov": (["-O0", "-g", "--coverage", "-fprofile-update=atomic"], ["--coverage"]),
}
CORES = os.cpu_count() or 1
NOINLINE = "src/quorate/noinline.hpp"
FOR_TESTS = ["src/quorate/testing/_session_rig.pyx"]
"""Modules that only our own tests use. A release build leaves them out."""
WITHOUT_O3 = {"_core", "_requests", "_grant", "_client", "_engine", "_node", "_keys", "_slot", "weak_values"}
"""Modules that spend their time in Python's API or in system calls, so that -O3 would only make the build longer."""

build = os.environ.get("QUORATE_BUILD", "release")
if build not in BUILDS:
    raise SystemExit(f"QUORATE_BUILD={build!r} is not known; choose one of {', '.join(BUILDS)}")
compile_flags, link_flags = BUILDS[build]
# Without fused multiplication, placements are the same on every processor.
compile_flags += ["-ffp-contract=off", "-fvisibility=hidden", "-Wno-unused-function"]
if sys.platform == "linux":
    compile_flags.append("-fno-plt")  # saves a jump in each call of Python's API

macros: list[tuple[str, str | None]] = [("QUORATE_BUILD_NAME", f'"{build}"'), ("_FILE_OFFSET_BITS", "64")]
if build != "release":
    macros += [("QUORATE_DEBUG", "1"), ("_GLIBCXX_ASSERTIONS", "1")]
if build == "debug":
    macros.append(("POLLER_USE_POLL", "1"))  # as on systems without epoll, so that the tests run that too
is_portable = os.environ.get("QUORATE_PORTABLE") == "1"
if is_portable:
    macros.append(("QUORATE_PORTABLE", "1"))
if build == "coverage":
    macros += [("CYTHON_TRACE_NOGIL", "1"), ("CYTHON_USE_SYS_MONITORING", "0")]
if build == "gcov":
    macros.append(("CYTHON_PROFILE", "0"))  # its hooks take the GIL in nogil functions, which deadlocks under our locks


def ignore_age_of_cython() -> None:
    """Let a second `pip install .` use what the first one built.

    pip installs a new Cython for each build, whose files look newer than everything that was translated before. Modules
    of another version of Cython are translated anew all the same.
    """
    own, timestamp = os.path.dirname(Cython.__file__), DependencyTree.timestamp
    DependencyTree.timestamp = lambda tree, name: 0 if name.startswith(own) else timestamp(tree, name)


def extensions() -> list[Extension]:
    """Translate the Cython modules, on all cores, and return them with their flags."""
    ignore_age_of_cython()
    gc.set_threshold(1_000_000)  # syntax trees are large and live long; collecting often only costs time
    options = {
        "build_dir": None if build == "coverage" else f"build/cython-{'release' if build == 'dev' else build}",
        "include_path": ["src"],
        "emit_linenums": build in ("sanitize", "thread", "gcov"),
        "nthreads": CORES,
        # Builds of one tree with several flags share what Cython makes, if CYTHON_CACHE_DIR names a folder for it.
        "cache": "CYTHON_CACHE_DIR" in os.environ,
    }
    directives = {
        "language_level": 3,
        "binding": False,
        "always_allow_keywords": True,
        "embedsignature": True,
        "emit_code_comments": build not in ("release", "dev"),  # the coverage plugin reads them
        "freethreading_compatible": True,
        "optimize.unpack_method_calls": False,  # long code at every call, for what vectorcall does anyway
        # Traced only if CYTHON_TRACE_NOGIL is set; otherwise it marks statements.
        "linetrace": build in ("coverage", "gcov"),
    }
    unchecked = {"boundscheck": False, "wraparound": False, "initializedcheck": False, "cdivision": True}
    modules = cythonize(
        [Extension("*", ["src/quorate/**/*.pyx"], include_dirs=["csrc", "src"])],
        exclude=FOR_TESTS if build == "release" else [],
        compiler_directives=directives | unchecked,
        **options,
    )
    typed = [str(path.with_suffix(".py")) for path in sorted(Path("src/quorate/app/workflows").rglob("*.pxd"))]
    modules += cythonize(
        typed,
        # This is Python, so it keeps the checks and the arithmetic of Python.
        compiler_directives={**directives, "nonecheck": True},
        **options,
    )
    for module in modules:
        module.define_macros += macros
        module.extra_compile_args += compile_flags
        if build == "release" and (
            module.name.rpartition(".")[2] in WITHOUT_O3 or module.name.startswith("quorate.app.")
        ):
            module.extra_compile_args.append("-O2")
        module.extra_link_args += link_flags
        if module.language == "c++":  # the ring is C, and keeps all inlining
            module.extra_compile_args += [CPP_STANDARD, "-include", NOINLINE]
            module.depends.append(NOINLINE)
        else:
            module.extra_compile_args.append(C_STANDARD)
        module.depends = with_included(module.depends)
    return modules


def with_included(files: list[str]) -> list[str]:
    """Add the headers that the files include, so that a changed header recompiles only the modules that use it."""
    found = [os.path.normpath(name) for name in files]
    for name in found:  # grows while it is read
        if name.endswith((".h", ".hpp", ".c")):
            included = re.findall(r'^#include "(.+)"', Path(name).read_text(), re.MULTILINE)
            paths = [os.path.join(folder, header) for folder in ("csrc", "src") for header in included]
            found += [path for path in paths if path not in found and os.path.exists(path)]
    return found


class BuildExtensions(build_ext):
    """Compiles each C kernel once, then the modules on all cores, the largest first."""

    def build_extensions(self) -> None:
        kernels = sorted({source for module in self.extensions for source in module.sources if is_kernel(source)})
        with ThreadPoolExecutor(CORES) as pool:
            objects = dict(zip(kernels, pool.map(self.compile_kernel, kernels), strict=True))
        for module in self.extensions:
            named = [source for source in module.sources if is_kernel(source)]
            module.sources = [source for source in module.sources if source not in named]
            module.depends += named
            module.extra_objects += [objects[source] for source in named]
        self.extensions.sort(key=lambda module: os.path.getsize(module.sources[0]), reverse=True)
        self.begun = 0
        super().build_extensions()

    def compile_kernel(self, source: str) -> str:
        [compiled] = self.compiler.object_filenames([source], output_dir=self.build_temp)
        if self.force or newer_group(with_included([source]), compiled):
            flags = [*compile_flags, C_STANDARD]
            self.compiler.compile(
                [source], output_dir=self.build_temp, macros=macros, include_dirs=["csrc"], extra_postargs=flags
            )
        return compiled

    def build_extension(self, ext: Extension) -> None:
        self.begun += 1
        is_stale = self.force or newer_group([*ext.sources, *ext.depends], self.get_ext_fullpath(ext.name), "newer")
        state = "is being compiled" if is_stale else "is up to date"
        self.announce(f"[{self.begun}/{len(self.extensions)}] {ext.name} {state}", level=20)
        super().build_extension(ext)


def is_kernel(source: str) -> bool:
    return source.startswith("csrc/")


if __name__ == "__main__":  # the processes that translate import this file
    base = "build" if build == "release" else f"build/{build}"
    setup(
        ext_modules=extensions(),
        cmdclass={"build_ext": BuildExtensions},
        options={
            # Each kind of build keeps its own results, so that `pip install .` never installs those of another.
            "build": {"build_base": f"{base}/portable" if is_portable else base},
            "build_ext": {"parallel": CORES},
        },
    )
