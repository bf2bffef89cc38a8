"""A module that workers import only if OPTIONS["modules"] names it."""

from .api import task


@task
def greet():
    return "hello"
