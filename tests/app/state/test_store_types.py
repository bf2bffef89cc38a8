"""A store of one's own finds the types of its methods where the manual says."""

import inspect
import re

import quorate.app as q
from quorate.app import state
from quorate.app.state import store


def test_types_in_the_methods_of_a_store_are_exported():
    methods = [member for cls in (q.StateStore, q.IndexStore) for member in vars(cls).values()]
    words = re.findall(r"\w+", str([method.__annotations__ for method in filter(inspect.isfunction, methods)]))
    used = {word for word in words if inspect.isclass(cls := vars(store).get(word)) and "quorate" in cls.__module__}
    assert {"Match", "IndexRange"} <= used <= set(state.__all__)
