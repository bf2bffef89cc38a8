"""A declaration is cheap: methods are built when they are used, and Quorate's own types are analyzed once."""

from fractions import Fraction
from pathlib import Path

import pydantic
import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate import ConfigError, InvalidArgument
from quorate.app.core.records.runs import JournalEntry
from quorate.app.model.methods import Method
from quorate.app.workflows.replay.program import programs_of
from quorate.testing import run_app
from quorate.values import annotations


class Order(pydantic.BaseModel):
    cents: int


async def charge(order: Order, fee: int = 1) -> int:
    return order.cents + fee


@pytest.fixture
def built(monkeypatch):
    """The paths of the methods that have been built."""
    paths, build = [], Method.__init__

    def build_and_note(method, *arguments, **options):
        build(method, *arguments, **options)
        paths.append(method.path)

    monkeypatch.setattr(Method, "__init__", build_and_note)
    return paths


def test_declaring_checking_and_offering_builds_no_method(built):
    app = q.App("shop")
    app.task(charge, limit=app.limit("bank", concurrency=1))
    app.schedules()
    app.every(60, name="job")(lambda: None)

    @app.workflow
    class Checkout(q.Workflow[Order, None]):
        paid = q.Signal(int)

        async def run(self, order):
            pass

    for definition in app.definitions.values():
        definition.check_types()
        assert definition.offer().methods
    for program in programs_of(app.definitions):
        program.check_types()
    assert built == []


def test_types_that_all_workflows_share_are_analyzed_once(monkeypatch):
    app, walked, walk = q.App("shop"), [], annotations._walk
    monkeypatch.setattr(annotations, "_analyses", {})
    monkeypatch.setattr(annotations, "_walk", lambda kind, **options: walked.append(kind) or walk(kind, **options))
    for number in range(5):
        methods = app.task(charge, name=f"charge{number}").workflow.__quorate__.methods
        assert methods["result"].path == f"charge{number}.result"
        assert methods["execute"] is methods["execute"]
    assert walked.count(JournalEntry) == walked.count(JournalEntry | None) == 1


def test_cached_analysis_keeps_the_order_of_a_union():
    assert [kinds for kinds, _ in annotations.parts(int | str)] == [[int, str]]
    assert [kinds for kinds, _ in annotations.parts(str | int)] == [[str, int]]


def test_analysis_of_an_incomplete_model_is_not_cached():
    early = pydantic.create_model("Early", inner=("Late", ...))
    assert ([Order], True) not in annotations.parts(early)
    early.model_rebuild(_types_namespace={"Late": Order})
    assert ([Order], True) in annotations.parts(early)


@pytest.mark.parametrize("part", ["value", "return"])
@pytest.mark.parametrize(("annotation", "problem"), [(Fraction | Path, "unions"), ("Missing", "not defined")])
def test_unusable_type_of_a_task_is_reported_at_its_declaration(part, annotation, problem):
    def convert(value):
        pass

    convert.__annotations__ = {part: annotation}
    with pytest.raises(ConfigError, match=rf"convert\.start\(\).*{problem}"):
        q.App("shop").task(convert)


def test_unusable_input_of_a_workflow_is_reported_at_its_declaration():
    class Convert(q.Workflow[Fraction | Path, None]):
        async def run(self, value):
            pass

    with pytest.raises(ConfigError, match=r"Convert\.start\(\), the parameter 'input'.*unions"):
        q.App("shop").workflow(Convert)


@in_event_loop
async def test_worker_warns_once_of_each_type_of_a_task_that_cannot_be_encoded(caplog):
    app = q.App("shop")

    @app.task
    def convert(share: Fraction) -> Path:
        raise NotImplementedError

    async with run_app(app):
        assert caplog.text.count("the parameter 'share': Fraction cannot be encoded") == 1
        assert caplog.text.count("the result: Path cannot be encoded") == 1
        assert caplog.text.count("cannot be encoded") == 2


@in_event_loop
async def test_messages_show_only_some_of_many_names_and_the_similar_ones_first():
    app = q.App("shop")
    for name in [*(f"job{number}" for number in range(99)), "invoices"]:
        app.every(60, name=name)(lambda: None)
        app.task(charge, name=name)
    assert repr(app).endswith(" and 71 more>")
    with pytest.raises(InvalidArgument, match=r"has invoices, job0, .*, job28 and 70 more$"):
        await app.trigger("invoice")
