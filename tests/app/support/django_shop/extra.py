"""A module that workers import only if OPTIONS["modules"] names it."""

from django.tasks import task


@task
def greet():
    return "hello"
