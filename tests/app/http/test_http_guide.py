"""The requests of the guide to HTTP get the answers that it shows."""

import dataclasses

import pytest

from app.test_web_servers import serve
from package.pages import Page, blocks
from package.test_manual import PAGES, TREE


@pytest.mark.slow
def test_requests_work_as_shown(url, tmp_path):
    guide = list(blocks(PAGES["docs/guide/http.md"]))
    (tmp_path / "shop.py").write_text(next(one.text for one in guide if one.mark == "file: shop.py"), encoding="utf-8")
    with serve("uvicorn shop:api --fd={}", tmp_path, url, tmp_path) as web:
        assert "swagger-ui" in web.get("/docs").text
        names = {"curl ": "curl -sS --noproxy '*' ", "localhost:8000": web.base_url.netloc.decode()}
        with Page(tmp_path, TREE, url, names) as page:
            requests = [block for block in guide if block.language == "console"]
            assert requests
            for block in requests:
                page.run(dataclasses.replace(block, mark=""), f"line {block.line}")
