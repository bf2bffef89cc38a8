"""Edits the site of the script `wagtail`, inside `manage.py shell`, and checks what Wagtail's tasks have done."""

import collections
import contextlib
import io
import os
import sys
import time

import django
import PIL.Image
import wagtail
from django.core.files.images import ImageFile
from django.db import transaction
from django.tasks import signals
from home.models import HomePage
from wagtail.images.models import Image
from wagtail.models import Collection, Page, ReferenceIndex

from quorate import Unreachable

PAGES = 20
PATIENCE = 600

results = []
signals.task_enqueued.connect(lambda task_result, **_: results.append(task_result), weak=False)


def wait_for_tasks():
    deadline = time.monotonic() + PATIENCE
    for result in results:
        while not result.is_finished:
            assert time.monotonic() < deadline, f"{result.task.module_path} is still {result.status}"
            time.sleep(0.02)
            with contextlib.suppress(Unreachable):  # the worker is starting
                result.refresh()


home, picture = HomePage.objects.get(), io.BytesIO()
PIL.Image.new("RGB", (8, 8)).save(picture, "PNG")
collection = Collection.get_first_root_node().add_child(name="Birds")
image = Image.objects.create(title="Heron", file=ImageFile(picture, name="heron.png"), collection=collection)
for number in range(PAGES):
    with transaction.atomic():  # as in the admin, which saves a page several times in one request
        page = home.add_child(instance=HomePage(title=f"Draft {number}", slug=f"page-{number}"))
        page.title = f"Kingfisher {number}"
        page.save_revision().publish()
wait_for_tasks()
checks = {
    "the search finds each page": Page.objects.search("Kingfisher").count() == PAGES,
    "the search finds no draft": Page.objects.search("Draft").count() == 0,
    "the reference index has the image": ReferenceIndex.get_references_to(collection).exists(),
}
path = image.file.path
image.delete()
wait_for_tasks()
checks["the image's file is deleted"] = not os.path.exists(path)

names = collections.Counter(result.task.name for result in results)
errors = collections.Counter(error.traceback.splitlines()[-1] for result in results for error in result.errors)
checks["no task fails"] = all(result.status == "SUCCESSFUL" for result in results)
print(f"Wagtail {wagtail.__version__} on Django {django.__version__}, {dict(names)}, errors: {dict(errors)}")
if broken := [name for name, holds in checks.items() if not holds]:
    sys.exit(f"it is not true that {', or that '.join(broken)}")
