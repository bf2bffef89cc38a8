"""The files of docs/guide/django.md make a project whose tests pass, with nothing else."""

from pathlib import Path

import django

from app.support.django_project import new_project
from package.pages import blocks

GUIDE = Path(__file__).parents[3] / "docs/guide/django.md"


def test_shop_of_the_guide_passes_its_tests():
    with new_project() as project:
        for path in project.folder.glob("shop/[a-z]*.py"):
            path.unlink()
        for block in blocks(GUIDE.read_text(encoding="utf-8")):
            if block.mark.startswith("file: "):
                text = block.text if django.VERSION >= (6, 0) else block.text.replace("django.tasks", "django_tasks")
                with (project.folder / block.mark.removeprefix("file: ")).open("a", encoding="utf-8") as file:
                    file.write(f"\n{text}")
        project.manage("makemigrations", "shop")
        output = project.manage("test", "--noinput")
    assert "Ran 2 tests" in output
    assert "identified no issues" in output
