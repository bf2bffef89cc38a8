"""Hiding Quorate's variables changes nothing else in a report. ``test_life_of_a_secret.py`` searches for leaks."""

import traceback

import pytest
import sentry_sdk
from django.views.debug import SafeExceptionReporterFilter
from django.views.decorators.debug import sensitive_variables

import quorate
from quorate.client.reporting.frames import hide_own_locals
from quorate.client.reporting.sentry import protect_sentry_events

OWN_MODULE = """
def catch(function, data):
    try:
        function("mine")
    except ValueError as error:
        yield error
    yield data
"""


def test_function_that_has_not_ended_keeps_its_variables_and_its_line_in_the_traceback():
    def describe():
        frames = traceback.TracebackException.from_exception(error, capture_locals=True).stack
        return [(frame.filename, frame.name, frame.lineno) for frame in frames], [frame.locals for frame in frames]

    def fail(value):
        raise ValueError

    exec(OWN_MODULE, module := {"__name__": "quorate.example"})
    error = next(generator := module["catch"](fail, "swordfish"))
    lines = describe()[0]
    hide_own_locals(error)
    hide_own_locals(error)  # an error may pass several exits
    assert describe() == (lines, [None, {"value": "'mine'"}])
    assert next(generator) == "swordfish"


def test_django_still_masks_the_sensitive_variables_of_a_task():
    class Filter(SafeExceptionReporterFilter):
        def is_active(self, request):
            return True

    @sensitive_variables("password")
    def log_in(password):
        raise ValueError

    exec(OWN_MODULE, module := {"__name__": "quorate.example"})
    hide_own_locals(error := next(module["catch"](log_in, "swordfish")))
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    variables = [dict(Filter().get_traceback_frame_variables(None, frame)) for frame in frames]
    assert variables[-1] == {"password": Filter.cleansed_substitute}
    assert "'mine'" not in repr(variables)


def test_sentry_gets_all_that_belongs_to_the_program():
    class Transport(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    events = []
    protect_sentry_events()
    client = sentry_sdk.Client(
        "http://key@localhost/1", transport=Transport, default_integrations=False, attach_stacktrace=True,
        before_send=lambda event, _: event | {"server_name": "berlin"},
    )  # fmt: skip
    with sentry_sdk.isolation_scope() as scope:
        scope.set_client(client)
        scope.clear_breadcrumbs()
        for table in "orders", "quorate_outbox":
            sentry_sdk.add_breadcrumb(message=f"INSERT INTO {table}", data={"db.params": [17]})
        with pytest.raises(quorate.ConfigError) as caught:
            quorate.connect("sql://host")
        sentry_sdk.capture_exception(caught.value)
        sentry_sdk.capture_event({"message": "odd", "spans": [None], "stacktrace": {}})
    client.close()
    assert [event["server_name"] for event in events] == ["berlin", "berlin"]
    assert [crumb["data"] for crumb in events[0]["breadcrumbs"]["values"]] == [{"db.params": [17]}, {}]
    frames = events[0]["exception"]["values"][-1]["stacktrace"]["frames"]
    assert [frame["module"] for frame in frames if "vars" in frame] == [__name__]
