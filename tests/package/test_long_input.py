"""An error quotes only the ends of a huge input, so it cannot flood a log."""

import pytest

import quorate
import quorate.app as q
from quorate.errors import ConfigError, InvalidArgument


@pytest.mark.parametrize(
    "use",
    [
        lambda text: quorate.connect(f"{text}://"),
        lambda text: quorate.Node(text, durability="memory"),
        lambda text: quorate.Node("a", durability="memory", listen=text),
        lambda text: q.Retry(attempts=text),
        q.App,
    ],
)
def test_error_keeps_its_cause_and_its_remedy(use):
    with pytest.raises(
        (ConfigError, InvalidArgument), match=r"^invalid .* more characters.*(expected|must|use )"
    ) as info:
        use("x" * 100_000)
    assert len(str(info.value)) < 1000
