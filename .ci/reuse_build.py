"""Let another version of the sources reuse the release build of a tree: ``python .ci/reuse_build.py TREE OTHER``.

setup.py rebuilds a module if one of its sources is newer than the result. So each source in OTHER gets the time of its
twin in TREE if both have the same content, and the current time otherwise.
"""

import shutil
import sys
from pathlib import Path

tree, other = map(Path, sys.argv[1:])

for folder in [*tree.glob("build/cython-release"), *tree.glob("build/temp.*")]:
    shutil.copytree(folder, other / folder.relative_to(tree))

# All of build/lib ends up in the wheel, so it gets only the modules that the other version compiles too.
for library in tree.glob("build/lib.*"):
    for module in library.rglob("*.so"):
        source = other / "src" / module.relative_to(library).with_name(module.name.partition(".")[0])
        if source.with_suffix(".pyx").exists() or source.with_suffix(".pxd").exists():
            target = other / module.relative_to(tree)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(module, target)

for source in filter(Path.is_file, [*other.glob("src/**/*"), *other.glob("csrc/**/*")]):
    twin = tree / source.relative_to(other)
    if twin.is_file() and twin.read_bytes() == source.read_bytes():
        shutil.copystat(twin, source)
    else:
        source.touch()
