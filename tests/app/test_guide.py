"""The guide to components quotes the auction example as it is."""

from pathlib import Path

from package.pages import blocks

TREE = Path(__file__).parents[2]


def test_excerpts_match_the_example():
    pages = (TREE / "docs/guide" / name for name in ("components.md", "streams.md"))
    guide = [block for page in pages for block in blocks(page.read_text(encoding="utf-8"))]
    for name in "auction.py", "chat.py":
        source = " ".join(
            next(TREE.glob(f"examples/{name}" if name == "chat.py" else f"examples/auction/{name}"))
            .read_text(encoding="utf-8")
            .split()
        )
        excerpts = [" ".join(block.text.split()) for block in guide if block.mark == f"not run: a part of {name}"]
        assert excerpts
        assert [excerpt for excerpt in excerpts if excerpt not in source] == []
