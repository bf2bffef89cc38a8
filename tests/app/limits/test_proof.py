"""Through kills and moves of real processes, the provider never sees more than the limit. See tests/nightly/limits."""

import asyncio

import pytest

from app.support.limit_proof import FAULTS, prove


@pytest.mark.slow
def test_provider_never_sees_more_than_the_limit_and_all_permits_are_used_again():
    asyncio.run(prove(FAULTS))
