"""Some generated test case uses each public method and option of ``quorate.app``, unless a reason is listed here."""

import ast
import inspect
from pathlib import Path

import quorate.app as q
from quorate.app.model.index import BoundIndex
from quorate.app.model.state import State, StateMap
from simulator.generating.generator import generate
from simulator.playing import callers, faults
from simulator.searching import search, selection
from simulator.stories.program import Program
from simulator.subjects import erasures, policies, tasks

FIXED_PROGRAM_FILES = (
    "stories/accounts.py",
    "playing/callers.py",
    "playing/incoming.py",
    "stories/library.py",
    "subjects/outbox.py",
    "subjects/schedules.py",
    "playing/stage.py",
    "recording/witness.py",
)
"""The files with handwritten code that uses the API in a simulation, in addition to the generated programs."""
NOT_GENERATED = {
    "needs a thread": "wait App.connect_sync App.thread_middleware Task.enqueue_many TaskHandle.enqueue_many",
    "needs a child process": "App.task(grace) App.run(processes) App.run(child_tasks)",
    "needs a real socket, a signal or TLS": (
        "App(encrypt) App.replace_certificate App.run(advertise) Running.wait_for_signal"
    ),
    "is about HTTP, which has its own tests over sockets": "Allow HttpCall App.error(status)",
    "is a job or a broadcast, which no law covers; tests/app/jobs tests them under faults": (
        "App.cron App.every App.trigger App.record App.pause App.resume App.on App.broadcast Running.broadcast"
    ),
    "only decides or says where a slot is": (
        "App.run(node) App.run(zone) App.run(weight) App.run(labels) App.sharded(where) App.workflow(where) "
        "App.run(dedicated) Component.at(node)"
    ),
    "only supplies or converts values": "App.codec App.settings App.lifespan Component.upgrade Task.input resource",
    "only exports the data that statistics() and middleware also get, and both are generated": (
        "App.enable_metrics App.enable_tracing"
    ),
    "only decides when health and metrics report a queue, which tests/app/tasks tests": "App.queue(behind)",
    "only goes to find(), which tests/app/indexes tests": "App.runs(reverse) App.runs(limit) App.runs(cursor)",
    "is about the tables, or a sync driver": (
        "Database.schema Database.create_tables Database.create_tables_sync Database.tables Database.send_sync"
    ),
    "stores nothing": "App.sharded(state) Running.health",
    "is fixed, because the laws' bounds follow from it": "App.run(ttl)",
}
"""For each reason, the methods and options that no generated test case uses, separated by spaces."""
SAME_NAME_AS_ANOTHER = (
    "App.every",
    "App.pause",
    "App.resume",
    "App.record",
    "App.settings",
    "App.trigger",
    "Running.health",
    "wait",
)
"""Names that count as unused even if the source has them, because it calls a method of that name on another class."""
INTERNAL = {"WorkflowStatus": ("of",), "Retry": ("pause_after", "covers"), "Running": ("provide",)}
"""Methods without an underscore that only Quorate itself calls."""


def public_api():
    """Yield ``(qualified name, short name, callable)`` for each public function, method and constructor."""
    classes = [State, StateMap, BoundIndex]
    for name in q.__all__:
        member = getattr(q, name)
        if inspect.isfunction(member):
            yield name, name, member
        elif inspect.isclass(member) and member is not q.Listing and not getattr(member, "_is_protocol", False):
            classes.append(member)
    for cls in classes:
        is_made_by_users = cls.__name__ in ("App", "Allow", "Feed", "Index", "Output", "Rate", "Retry", "Signal")
        if is_made_by_users or cls is q.HttpCall:
            yield cls.__name__, cls.__name__, cls
        for name, member in vars(cls).items():
            member = getattr(member, "__func__", member)
            if inspect.isfunction(member) and not name.startswith("_") and name not in INTERNAL.get(cls.__name__, ()):
                yield f"{cls.__name__}.{name}", name, member


def options_of(function):
    parameters = inspect.signature(function).parameters.values()
    return [parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY]


def used_features():
    """Return the attributes and hooks that test cases use, and ``(function name, keyword)`` for each keyword passed."""
    sources = [(Path(__file__).parent / name).read_text(encoding="utf-8") for name in FIXED_PROGRAM_FILES]
    seeds = (*search.DEFAULT_SEEDS, *tasks.SEEDS, *policies.SEEDS, *erasures.SEEDS)
    sources += [Program(generate(seed)).source() for seed in seeds]
    used_names = set()
    for node in (node for source in sources for node in ast.walk(ast.parse(source))):
        if isinstance(node, ast.Call):
            name = ast.unparse(node.func).rpartition(".")[2]
            used_names.update((name, keyword.arg) for keyword in node.keywords)
        elif isinstance(node, ast.Attribute):
            used_names.add(node.attr)
        elif isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)) and node.name.startswith(
            ("on_", "run", "health")
        ):
            used_names.add(node.name)
    return used_names


def test_each_feature_is_generated_or_has_a_reason():
    used_names, excused_names = used_features(), {name for names in NOT_GENERATED.values() for name in names.split()}
    unused_names = set()
    for qualified_name, name, function in public_api():
        options = [] if qualified_name in excused_names else options_of(function)
        unused_names |= {f"{qualified_name}({option})" for option in options if (name, option) not in used_names}
        if name not in used_names or qualified_name in SAME_NAME_AS_ANOTHER:
            unused_names.add(qualified_name)
    assert sorted(unused_names - excused_names) == [], "generate these, or list them in NOT_GENERATED"
    assert sorted(excused_names - unused_names) == [], "remove these from NOT_GENERATED"


def test_each_request_and_each_fault_is_generated():
    actions = {name for cls in (callers.Caller, faults.Faults) for name in vars(cls) if not name.startswith("_")}
    stories = [generate(seed) for seed in selection.ALL_SEEDS]
    assert actions - {event.action for story in stories for event in story.events} == {"search", "finish_deployment"}
    kinds = {name.removeprefix("_write_") for name in vars(Program) if name.startswith("_write_")}
    unused_kinds = kinds - {node.kind for story in stories for node in story.nodes()}
    # The names on the right are helpers, not kinds of statement.
    assert unused_kinds == {"module", "limit", "method", "block"}
