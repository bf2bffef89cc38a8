"""While the database is down, the command, the console, the metrics and the errors all say so."""

import re

import pytest

from app.admin.conftest import Shell
from app.support.apps.health_app import breakable_app, speed_up_monitor, worker
from cli.alerts import check_alerts, needs_promtool, value
from cli.running import until
from console.test_pages import visit, words
from quorate import QuorateError
from quorate.app.sync import SyncRunning

pytestmark = pytest.mark.slow


@pytest.fixture
def patient(url, postgres, monkeypatch):
    speed_up_monitor(monkeypatch)
    patient = breakable_app()
    with SyncRunning(lambda: worker(patient, url, store=postgres.store_url())) as patient.running:
        until(lambda: Shell(url).run("status --strict", code=None).exit_code == 0)
        try:
            yield patient
        finally:
            postgres.restart()


def test_idle_app_shows_an_outage_and_its_end(patient, url, postgres):
    def error_of_call():
        with pytest.raises(QuorateError) as raised:
            patient.running.call(patient.ward("a", timeout=1).visit())
        return str(raised.value)

    shell = Shell(url)
    with visit(url) as http:
        until(lambda: "clinic healthy" in words(http.get("/app")))
        postgres.stop()
        until(lambda: shell.run("status", code=None).exit_code == 1)
        [app] = shell.json("status", code=1)["apps"]
        assert [reason["kind"] for reason in app["health"]["reasons"]] == ["store_down"]
        assert (app["store"]["state"], app["backlog"]) == ("down", None)
        page = words(http.get("/app"))
        for expected in ("clinic unavailable", "Store down", f"127.0.0.1:{postgres.port}", "Backlog unknown"):
            assert expected in page
        assert postgres.password not in page + str(app)
        assert patient.app.running.is_ready

        for error in (shell.run("keys clinic Ward", code=1).stderr, http.get("/component?component=Ward").text):
            assert "worker w1 cannot read the state: the store" in error
            assert "start" not in error.partition("cannot read the state")[2].partition("\n")[0]
        until(lambda: re.search("the store .* is unavailable", error_of_call()))

        postgres.restart()
        until(lambda: shell.run("status", code=None).exit_code == 0)
        until(lambda: "Store up" in words(http.get("/app")))


@needs_promtool
def test_outage_raises_an_alert(patient, postgres):
    def scrape_with(status):
        return [until(lambda: value(text := patient.scrape(), "quorate_app_health", status=status) and text)]

    before = scrape_with("healthy")
    postgres.stop()
    check_alerts("quorate-workers", before, scrape_with("unavailable"), "QuorateStoreDown")
