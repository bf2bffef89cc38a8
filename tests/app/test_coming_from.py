"""The tables that translate Celery, Temporal and DBOS use only names, keywords and flags that Quorate has."""

import ast
import inspect
import re
from pathlib import Path

import click
import pytest

import quorate.app as q
from quorate.app.sync import SyncRunning
from quorate.app.tasks.task import TaskOptions
from quorate.cli import main
from quorate.errors import InvalidArgument
from quorate.testing import capture, run_app, run_app_sync, run_inline

PAGE = (Path(__file__).parents[2] / "docs/guide/coming-from.md").read_text(encoding="utf-8")
app = q.App("examples")


@app.task
def task(x: int) -> None: ...


@app.workflow
class Example(q.Workflow[int, None]):
    paid = q.Signal(int)

    async def run(self, x: int) -> None: ...

    @q.step
    async def pay(self, x: int) -> None: ...


@pytest.fixture(scope="module")
def names():
    """The object that each variable of the page stands for."""
    names = dict.fromkeys(
        ["x", "id", "name", "items", "moment", "session", "bool", "OSError"]
    )  # the reader's own values
    names |= {"q": q, "app": app, "f": task, "W": Example, "Child": Example, "self": Example, "run": q.WorkflowHandle}
    names |= {"database": q.Database, "schedules": q.Schedules, "running": SyncRunning, "run_app": run_app}
    names |= {"run_inline": run_inline, "capture": capture}
    with run_app_sync(app) as rig:  # only an instance has `clock`
        return names | {"rig": rig.aio, "InvalidArgument": InvalidArgument}


def keywords_of(function):
    """Leave out `**kwargs`, which would accept any misspelling."""
    parameters = inspect.signature(function).parameters
    names = {name for name, p in parameters.items() if p.kind in (p.KEYWORD_ONLY, p.POSITIONAL_OR_KEYWORD)}
    if function == app.task:  # it takes further options, and passes most of them on to its step
        return names | TaskOptions.__annotations__.keys() | keywords_of(q.step)
    return names


def resolve(node, names):
    """Check a node and all nodes below it. Return the object or class that it stands for, if that is known."""
    if isinstance(node, ast.Name):
        assert node.id in names, f"unknown name {node.id}"
        return names[node.id]
    if isinstance(node, ast.Attribute):
        owner = resolve(node.value, names)
        assert hasattr(owner, node.attr), f"unknown attribute {node.attr}"
        return getattr(owner, node.attr)
    children = [resolve(child, names) for child in ast.iter_child_nodes(node)]
    if isinstance(node, ast.Call):
        for keyword in node.keywords:
            assert keyword.arg in keywords_of(children[0]), f"unknown keyword {keyword.arg}"
        return {task.at: q.TaskHandle, Example.at: q.WorkflowHandle}.get(children[0])
    return None


def check_command(words):
    command = main
    while words and isinstance(command, click.Group):
        word, *words = words
        command = command.get_command(click.Context(command), word)
        assert command, f"unknown command {word}"
    flags = {flag for parameter in command.params for flag in parameter.opts}
    for word in words:
        assert word in flags or not word.startswith("-"), f"unknown flag {word}"


def check_span(span, names):
    if span.startswith("quorate "):
        check_command(span.split()[1:])
    elif re.match(r"\w+=", span):  # a keyword by itself is an option of a task
        check_span(f"app.task({span})", names)
    elif span != "def":
        code = re.sub(r"^(@|await |raise |\w+ = )", "", span)
        resolve(ast.parse(re.sub(r"=(?=[,)])", "=...", code)), names)  # the page omits the values of keywords


@pytest.mark.parametrize("system", ["Celery", "Temporal", "DBOS"])
def test_quorate_column_names_only_what_exists(system, names):
    rows = PAGE.split(f"| {system} | Quorate |\n")[1].split("\n\n")[0].splitlines()
    spans = [span for row in rows for span in re.findall(r"`(.+?)`", row.split("|")[2])]
    assert spans
    for span in spans:
        check_span(span, names)


@pytest.mark.parametrize("span", ["typo", "f.at().typo", "typo=", "retry=q.Retry(typo=5)", "quorate up --typo"])
def test_misspelling_is_noticed(span, names):
    with pytest.raises(AssertionError, match=r"unknown \w+ -*typo"):
        check_span(span, names)
