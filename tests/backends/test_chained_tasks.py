"""Each kind of request that a task makes to its app outlasts an outage. All processes and services are real."""

import asyncio
import urllib.parse

import pytest

from app.support.django_project import new_project
from app.support.event_loop import in_event_loop
from backends.hosting import DJANGO_SETTINGS, Site, eventually
from quorate.app.common.durations import CALL_TIMEOUT

STARTS = ("enqueue", "enqueue_many", "start", "execute", "long_timeout", "own_loop", "refresh")
"""The endings of the requests that start a task."""
CALLS = "add add_plainly cast nest stream burst signal cancel search keys runs schedule limit job pause count"
REQUESTS = {
    "chained_app.ask_on_loop": f"aenqueue aenqueue_many start execute long_timeout {CALLS}",
    "chained_app.ask_in_thread": "enqueue enqueue_many add own_loop",
    "chained_app.ask_in_child": "enqueue",
    "chained_django.ask_on_loop": "aenqueue",
    "chained_django.ask_in_thread": "enqueue refresh",
    "chained_django.ask_in_child": "enqueue refresh",
}


class ChainedSite(Site):
    """A Django project with chained_app.py. On PostgreSQL alone, Django uses that database too."""

    async def open(self):
        await super().open()
        project = self.enter_context(new_project())
        project.environment = self._environment
        project.configure(DJANGO_SETTINGS.replace("patient_", "chained_"))
        if self.setup == "postgres":
            url = urllib.parse.urlsplit(self._environment["QUORATE_URL"])
            database = {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:], "USER": url.username}
            database |= {"PASSWORD": url.password or "", "HOST": url.hostname, "PORT": url.port}
            project.configure(f"DATABASES['default'] = {database}")
        self._command, self._app_count = [str(project.folder / "manage.py"), "quorate_worker", "--skip-checks"], 2
        self._evaluate = self.enter_context(project.shell())
        assert self._evaluate("__import__('django').core.management.call_command('migrate', verbosity=0)") == "None"
        await self.start_worker("w1", "--frozen-seconds=inf")

    async def begin_requests(self, requests):
        """Enqueue a task for each request, and return their names when all of them wait for their release."""
        names = {f"all-{task}-{kind}": task for task, kinds in requests.items() for kind in kinds.split()}
        for name, task in names.items():
            module, function = task.split(".")
            assert self._evaluate(f"bool(__import__({module!r}).{function}.enqueue({name!r}))") == "True"
        await eventually(lambda: self.events("began").keys() >= names.keys())
        return set(names)


@pytest.mark.parametrize(
    "setup", ["postgres", *(pytest.param(setup, marks=pytest.mark.slow) for setup in ("nodes", "nodes+postgres"))]
)
@in_event_loop
async def test_requests_of_plain_and_django_tasks_wait_for_the_store_and_take_effect_once(setup, tmp_path):
    async with ChainedSite(setup, tmp_path) as site:
        await site.open()
        names = await site.begin_requests(REQUESTS)
        kinds = "add_with_timeout execute_with_timeout" + " enqueue_with_timeout" * ("+" not in setup)
        impatient = await site.begin_requests({"chained_app.ask_on_loop": kinds})
        async with site.outage(setup.rpartition("+")[2]):
            site.release("all")
            await eventually(lambda: site.events("ended").keys() >= names)
            await asyncio.sleep(CALL_TIMEOUT)
            await eventually(lambda: site.events("raised").keys() >= impatient)
        await eventually(lambda: site.repeated() or {*site.events("answered"), *site.events("raised")} >= names)
        assert (site.repeated(), site.events("raised").keys()) == (set(), impatient)
        starters = {name for name in names if name.endswith(STARTS)}
        await eventually(lambda: site.events("effect").keys() >= starters)
        assert all(workers == ["w1"] for workers in site.events("effect").values())


@pytest.mark.slow
@in_event_loop
async def test_request_of_a_child_raises_before_the_time_limit(tmp_path):
    async with ChainedSite("nodes", tmp_path) as site:
        await site.open()
        names = await site.begin_requests({"chained_app.ask_in_hurry": "enqueue"})
        async with site.outage("nodes"):
            site.release("all")
            await eventually(lambda: site.events("raised").keys() == names)
