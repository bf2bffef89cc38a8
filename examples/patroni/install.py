"""Install dcs.py into the Patroni of this Python. Run this again after each upgrade of Patroni."""

import shutil
import sys
from pathlib import Path

import patroni

# `patroni --validate-config` never imports a store's module. It has a fixed table, and crashes if a store is missing.
TABLE = "    Or(*available_dcs): Case({\n"
ENTRY = '        "quorate": {"url": str, Optional("secret"): str},\n'


def main() -> None:
    package = Path(patroni.__file__).parent
    shutil.copy(Path(__file__).with_name("dcs.py"), package / "dcs/quorate.py")
    validator = package / "validator.py"
    source = validator.read_text(encoding="utf-8")
    if TABLE not in source:
        sys.exit(f"cannot find the table of stores in {validator}: for --validate-config, add {ENTRY.strip()} to it")
    if ENTRY not in source:
        changed = validator.with_suffix(".new")  # the old file may be a hard link into an installer's cache
        changed.write_text(source.replace(TABLE, TABLE + ENTRY), encoding="utf-8")
        shutil.copymode(validator, changed)
        changed.replace(validator)


if __name__ == "__main__":
    main()
