"""The bank example and the bank's torture, with their state in PostgreSQL."""

import json
import subprocess

import pytest

from cli.running import QUORATE
from cli.test_examples import check_bank


@pytest.mark.slow
def test_bank_keeps_its_money(url, postgres, tmp_path):
    check_bank("--store", postgres.store_url("bank_example"), url=url, folder=tmp_path)
    assert postgres.sql("SELECT count(*) > 0 FROM pg_tables WHERE schemaname = 'bank_example'") == "t"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("store", "kind", "seed"), [("postgres", "database", 31), ("postgres-standby", "promotion", 286)]
)
def test_torture_kills_the_database(store, kind, seed):
    options = f"--json --store {store} --workloads pipelined_bank --faults {kind} --minutes 0.14 --seed {seed}"
    report = json.loads(subprocess.run([*QUORATE, "torture", *options.split()], stdout=subprocess.PIPE).stdout)
    assert report["problems"] == []
    assert [fault["kind"] for fault in report["faults"]] == [kind]
