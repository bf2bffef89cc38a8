"""The console answers HEAD, names its methods, and lets no cache store a page."""

from console.test_pages import visit


def test_pages_answer_head_name_their_methods_and_are_not_cached(url):
    with visit(url) as http:
        for path in "/", "/coordination", "/static/live.js":
            head, refused = http.head(path), http.delete(path)
            assert (head.status_code, head.content, head.headers["Cache-Control"]) == (200, b"", "no-store")
            assert (refused.status_code, refused.headers["Cache-Control"]) == (405, "no-store")
            if not path.startswith("/static"):  # older versions of Starlette leave it out for files
                assert sorted(refused.headers["Allow"].split(", ")) == ["GET", "HEAD"]
        assert sorted(http.delete("/confirm").headers["Allow"].split(", ")) == ["GET", "HEAD", "POST"]
