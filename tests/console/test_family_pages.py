"""The confirmation of a repair says what runs again, and a failed run can get a new deadline."""

import pytest

from app.support.apps.family_app import failed_family
from console.test_pages import confirm, visit, words
from polling import until

RUN = "app=family&workflow=Order&id=o"


@pytest.mark.parametrize(
    ("action", "sentence"),
    [
        ("resume", "These steps take effect again: unlock ×1. These children are resumed too: Delivery 'o'."),
        ("resume_from", "These children begin again as new runs: Delivery 'o'."),
    ],
)
def test_failed_run_is_resumed_with_a_new_deadline(url, action, sentence):
    with failed_family(url) as status, visit(url) as http:
        assert "New deadline in seconds" in words(http.get(f"/runs?{RUN}"))
        assert "Invalid deadline" in http.get(f"/action?action={action}&{RUN}&step=1&deadline=soon").text
        link = f"/action?action={action}&{RUN}&step=1&deadline=86400"
        confirmation = http.get(link)
        assert f"{sentence} The new deadline is 86,400 s after the repair." in words(confirmation)
        confirm(http, confirmation)
        until(lambda: status() == "completed")
