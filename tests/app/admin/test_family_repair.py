"""`quorate app runs resume` says what runs again, and takes a new deadline."""

from datetime import datetime, timedelta

import pytest

from app.support.apps.family_app import failed_family
from polling import until


@pytest.mark.parametrize(
    ("options", "sentence"),
    [("", "Delivery 'o' is resumed too"), (" --from-step 1 --yes", "Delivery 'o' begins again as a new run")],
)
def test_resume_lists_steps_and_children_and_sets_a_deadline(shell, url, options, sentence):
    with failed_family(url) as status:
        result = shell.run(f"runs resume family Order o --deadline 86400{options}")
        assert result.exit_code == 0, result.output
        assert sentence in result.stderr
        assert "unlock" in result.stderr
        until(lambda: status() == "completed")
        report = shell.json("runs show family Order o")
    deadline, repaired = (
        datetime.fromisoformat(text.replace("Z", "+00:00")) for text in (report["deadline"], report["repairs"][0]["at"])
    )
    assert round((deadline - repaired) / timedelta(hours=1)) == 24
