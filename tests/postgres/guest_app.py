"""A program that shares asyncpg with a worker. Its arguments are the name of a check, and a URL."""

import asyncio
import importlib
import pkgutil
import sys
import types

import asyncpg

LIBRARIES = ("asyncio", "asyncpg", "django", "kazoo", "multiprocessing", "hashlib", "ssl")


def list_attributes():
    """Return the functions, classes and modules in the libraries' modules and classes."""
    owners = {name: module for name, module in sys.modules.copy().items() if name.partition(".")[0] in LIBRARIES}
    for name, module in owners.copy().items():
        owners |= {f"{name}.{key}": value for key, value in vars(module).items() if issubclass(type(value), type)}
    return {
        f"{name}.{key}": value
        for name, owner in owners.items()
        for key, value in vars(owner).items()
        if callable(value) or type(value) in (types.ModuleType, property, classmethod)
    }


async def work(url):
    """Run a worker until it has used the store, the tunnel, a child process and the program's own pool."""
    from postgres.guest_tasks import app, double, shop

    async with asyncpg.create_pool(url.partition("?")[0], min_size=1) as pool:
        await shop.create_tables(pool)
        yield "prepared"
        async with app.run(url, listen="none", provide={"shop": pool}, processes=1, ttl=60) as running:
            assert await (await double.at(timeout=100).start(2)).result(timeout=100) == 4
            await running.databases.measure_outbox("shop")
        yield "worked"
        await pool.execute("SELECT 'own'")


async def patches(url):
    for name in ("django.test", "django.core.management", "kazoo.client", "multiprocessing.popen_spawn_posix"):
        importlib.import_module(name)
    django = sys.modules["django"]
    django.conf.settings.configure(INSTALLED_APPS=["quorate.app.django"])
    assert "quorate" not in sys.modules
    before = list_attributes()
    django.setup()
    for module in pkgutil.walk_packages(sys.modules["quorate"].__path__, "quorate."):
        importlib.import_module(module.name)
    async for _ in work(url):
        after = list_attributes()
        print(*(name for name, value in before.items() if after.get(name) is not value))


async def traces(url):
    import sentry_sdk
    from opentelemetry.instrumentation.asyncpg import AsyncPGInstrumentor
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
    from sentry_sdk.integrations.asyncpg import AsyncPGIntegration

    from quorate.postgres.database import Database
    from quorate.postgres.url import parse_url

    spans, sentry_traces, provider = [], [], TracerProvider()

    class Recorder(SpanProcessor):
        def on_end(self, span):
            spans.append(span)

    provider.add_span_processor(Recorder())
    AsyncPGInstrumentor().instrument(tracer_provider=provider)
    sentry_sdk.init(
        dsn="", default_integrations=False, integrations=[AsyncPGIntegration()],
        traces_sampler=lambda context: sentry_traces.append(context["transaction_context"]["name"]) or 0,
    )  # fmt: skip
    async for stage in work(url):
        if stage == "worked":
            assert not spans, [span.attributes for span in spans]
            assert not sentry_traces, sentry_traces
        spans.clear()
        sentry_traces.clear()
    assert "SELECT 'own'" in spans[0].attributes.values()
    assert "SELECT 'own'" in sentry_traces or sentry_sdk.VERSION < "3"
    spans.clear()
    with provider.get_tracer("program").start_as_current_span("request") as request:
        await Database(parse_url(url)).fetch("SELECT")
        assert {span.parent.span_id for span in spans} == {request.context.span_id}


if __name__ == "__main__":
    asyncio.run(globals()[sys.argv[1]](sys.argv[2]))
