"""Every command and example of the README and the manual works as shown, and every link is valid."""

from __future__ import annotations

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from package.pages import Page, blocks, is_run, reserved_ports
from quorate import __version__
from quorate.testing import ProcessCluster

TREE = Path(__file__).parents[2]
PAGES = {
    str(path.relative_to(TREE)): path.read_text(encoding="utf-8")
    for path in (TREE / "README.md", *sorted((TREE / "docs").rglob("*.md")))
}
README = PAGES["README.md"]
PLACES = {"/etc/quorate": "{machine}/etc", "/var/lib/quorate": "{machine}/var", "/backup": "{shared}/backup"}
"""Directories in the pages, and their replacements in the test."""
GUIDE_WORDS_MAX = 2400
"""A page of the guide has one topic."""
INSTALLATION = PAGES["docs/guide/deploy.md"].partition("\n## Set the cluster's id\n")[0]
"""The part of that guide that starts three servers."""
SEQUELS = {"docs/guide/backup.md", "docs/guide/recover-a-cluster.md"}
"""Pages whose examples use those servers."""
EXAMPLES = [page for page, text in PAGES.items() if any(map(is_run, blocks(text)))]


def anchors(text: str) -> set[str]:
    """Return the anchors of a page's headings, as GitHub and MyST create them."""
    headings = re.findall(r"^#+ (.+)$", re.sub(r"^```.*?^```$", "", text, flags=re.M | re.S), re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES)
def test_links_have_existing_targets(page: str) -> None:
    for path, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", PAGES[page]):
        target = (TREE / page).parent / path if path else TREE / page
        assert target.exists(), f"{page} leads to {path}, which does not exist"
        if anchor:
            assert anchor in anchors(target.read_text(encoding="utf-8")), f"{path or page} has no heading #{anchor}"


@pytest.mark.parametrize("page", EXAMPLES)
def test_examples_work_as_shown(page: str, tmp_path: Path) -> None:
    with ExitStack() as stack:
        if re.search(r"^\w*\$ (quorate up$|quorate serve|sudo systemctl)", PAGES[page], re.M):  # starts its own nodes
            port = stack.enter_context(reserved_ports(3))
            names = {f":{7400 + number}": f":{port + number}" for number in range(3)}
            names |= {"quorate up": f"quorate up --port {port}", "10.0.0.": "127.0.0."}
            names = {"127.0.0.1:7480": "unix:{machine}/http", **names}
            url = ""
        else:
            cluster = stack.enter_context(ProcessCluster(durability="memory"))
            names = {f"127.0.0.1:{7400 + number}": address for number, address in enumerate(cluster.members.values())}
            url = cluster.url
        session = stack.enter_context(Page(tmp_path, TREE, url, names | PLACES))
        for block in blocks(INSTALLATION) if page in SEQUELS else ():
            session.run(block, f"docs/guide/deploy.md, line {block.line}")
        for block in blocks(PAGES[page]):
            session.run(block, f"{page}, line {block.line}")


@pytest.mark.parametrize("page", [page for page in PAGES if page.startswith("docs/guide/")])
def test_page_of_the_guide_stays_below_its_word_limit(page: str) -> None:
    """Count as `wc -w` does, with code, comments and the bars of tables."""
    words = len(PAGES[page].split())
    assert words < GUIDE_WORDS_MAX, f"{page} has {words:,} words: split it by topic"


@pytest.mark.parametrize(("folder", "other"), [("docs/", "internals/index"), ("docs/internals/", "../index")])
def test_index_lists_every_page_for_a_repository_browser_and_for_sphinx(folder: str, other: str) -> None:
    """The pages for contributors have their own index, and are not in the users' contents."""
    index = PAGES[f"{folder}index.md"]
    names = (page.removeprefix(folder).removesuffix(".md") for page in PAGES if page.startswith(folder))
    pages = {name for name in names if name != "index" and not name.startswith("internals/")}
    assert set(re.findall(r"\]\(([^)#]+)\.md", index)) == pages | {other}
    trees = "".join(re.findall(r"^:hidden:\n\n(.*?)^```", index, re.M | re.S))
    assert sorted(re.findall(r"([\w/-]+)>?$", trees, re.M)) == sorted(pages)
    assert "](docs/index.md)" in README


def mentions_of_releases(text: str) -> list[str]:
    """Return each version or commit of a release that a text names outside of code, and each "earlier release"."""
    index = re.findall(r'^\[(\w+)\]\nversion = "(.+)"', (TREE / "tests/releases.toml").read_text("utf-8"), re.M)
    names = {name for commit, version in index for name in (commit, version, version.rpartition(".")[0])}
    not_mentions = (
        r"(?s:^```.*?^```$)",
        r"<!--.*?-->",
        r"`[^`\n]*[=(][^`\n]*`",  # an argument
        r"\[[^\]]*\]\([./\w]*upgrading\.md[^)]*\)",  # a link to the page that has such notes
        r"\d[\d.]*(?:\sto\s[\d.]+)?\s*(?:[%×]|(?:[mµn]?s|seconds?|[kKMG]i?B|times)\b)",  # a quantity
        r"\| \d+\.\d+ (?=\|)",  # a figure in a table
        r"[\d.,]+ \([\d.,]+–[\d.,]+\)",  # a median with its range
        rf"\bversion\s{re.escape(__version__.rpartition('.')[0])}\b",  # the present
    )
    prose = re.sub("|".join(not_mentions), "", text, flags=re.M)
    words = re.findall(r"\w+(?:\.\w+)*", prose)
    phrases = re.findall(r"\b(?:earlier|older|previous)\s(?:releases?|versions?\sof\sQuorate)\b", prose, re.I)
    return [word for word in words if word.removeprefix("v").removesuffix(".x") in names] + phrases


@pytest.mark.parametrize(
    ("text", "mentions"),
    [
        ("A worker of Quorate 0.9 ignores it.", ["0.9"]),
        ("## Upgrade from 0.9.0", ["0.9.0"]),
        ("Routines must be newer than\n0.8, and 0.5's fail. See v0.7 or `0.6.x`.", ["0.8", "0.5", "v0.7", "0.6.x"]),
        ("| nodes up to 0.7 | as at d090fc9f |", ["0.7", "d090fc9f"]),
        ("A leader of an earlier\nrelease does not.", ["earlier\nrelease"]),
        ("It waits 0.5\n  s or 0.2 to 0.4 ms at 10.0.0.1, with `timeout=0.3`.\n| margin | 0.1 |", []),
    ],
)
def test_mentions_of_releases_are_told_from_other_numbers(text: str, mentions: list[str]) -> None:
    assert mentions_of_releases(text) == mentions


def test_only_the_pages_on_upgrades_and_formats_speak_of_earlier_releases() -> None:
    exempt = {"docs/guide/upgrading.md", "docs/internals/formats.md", "docs/internals/state.md"}
    texts = {page: text for page, text in PAGES.items() if page not in exempt}
    # Its tables say at which release they were measured.
    texts["docs/benchmarks.md"] = re.sub(r"^\|.*", "", texts["docs/benchmarks.md"], flags=re.M)
    # It says how upgrades are tested, which needs these words but no version.
    texts["docs/reliability.md"] = re.sub(r"(?:earlier|older)\sreleases?", "", texts["docs/reliability.md"])
    assert {page: mentions for page, text in texts.items() if (mentions := mentions_of_releases(text))} == {}


def test_pages_on_formats_name_the_rows_of_an_app() -> None:
    pages = "".join(PAGES[f"docs/internals/{name}.md"] for name in ("formats", "state", "tasks"))
    source = "".join(path.read_text(encoding="utf-8") for path in (TREE / "src/quorate/app").rglob("*.py"))
    prefixes = set(re.findall(r'^[A-Z_]+: Final = b?"([a-z]+/(?:[a-z]+/)?|live/[a-z]+)"$', source, re.M))
    assert {"stamps/", "tunnels/", "live/workers/"} <= prefixes
    assert [prefix for prefix in prefixes if not re.search(rf"[`\n]{prefix}", pages)] == []


def test_readme_marks_the_commands_that_the_gate_runs() -> None:
    for mark in ("main job", "tests"):
        assert re.search(rf"^<!-- command: {mark} -->\n```sh\n.+?\n```$", README, re.M | re.S), mark


def test_no_page_depends_on_an_include() -> None:
    """A repository browser shows nothing for the directive."""
    assert [page for page, text in PAGES.items() if "```{include}" in text] == []
