"""The guide and the benchmark work with a real database."""

import dataclasses
import json
import subprocess
import sys
from pathlib import Path

import pytest

from package.pages import Page, blocks

pytestmark = pytest.mark.slow
TREE = Path(__file__).parents[2]


def test_examples_work_as_shown(postgres, url, tmp_path):
    postgres.sql("CREATE ROLE shop LOGIN PASSWORD 'secret'", "CREATE DATABASE shop")
    examples = list(blocks((TREE / "docs/guide/postgresql.md").read_text(encoding="utf-8")))
    postgres.sql(r"\connect shop", *(block.text for block in examples if block.language == "sql"))
    with Page(tmp_path, TREE, url, {"shop@db.example": f"shop:secret@127.0.0.1:{postgres.port}"}) as page:
        for block in examples:
            page.run(dataclasses.replace(block, mark="") if "test_guide" in block.mark else block, f"line {block.line}")


@pytest.mark.timeout(300)
def test_benchmark_measures_every_row():
    command = [sys.executable, TREE / "bench/app_stores.py", "--keys=1000", "--rounds=1", "--seconds=0.2", "--json"]
    results = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert (len(results["calls"]), len(results["growth"])) == (4, 2)
