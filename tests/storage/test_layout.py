"""`storage/layout.py` is the one table of a data directory's files."""

import re
from pathlib import Path

import quorate
from quorate.storage import layout

TREE = Path(__file__).parents[2]
NAMES = {value for name, value in vars(layout).items() if name.isupper() and isinstance(value, str)}


def test_table_and_the_page_on_formats_describe_every_file():
    page = (TREE / "docs/internals/formats.md").read_text(encoding="utf-8")
    for name in NAMES:
        assert re.search(rf"^{name}", layout.__doc__, re.M), name
        assert name in page, name


def test_nodes_and_storage_take_the_names_from_the_table():
    quoted = re.compile('^(?!__all__).*"/?({})"'.format("|".join(filter(str.isupper, NAMES))), re.M)
    paths = [path for package in ("node", "storage", "api") for path in (TREE / "src/quorate" / package).rglob("*.p*")]
    sources = [path for path in paths if path.suffix in (".py", ".pyx", ".pxi")]
    assert [path.name for path in sources if quoted.search(path.read_text(encoding="utf-8"))] == ["layout.py"]


def test_running_node_has_only_files_of_the_table(tmp_path):
    address = f"unix:{tmp_path}/a"
    with quorate.Node("a", peers=address, listen=address, size=1, data_dir=tmp_path / "data", shared=True) as node:
        node.wait_ready(60)
        names = {path.name.removesuffix(".new") for path in (tmp_path / "data").iterdir()}
    assert {layout.IDENTITY, layout.PEERS, layout.SHARE} <= names <= NAMES
