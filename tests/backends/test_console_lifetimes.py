"""Full leases and keys of other services, as the console and the commands show them."""

import re

import quorate
from backends.setups import PATIENCE
from console.test_lifetimes import check_full_lease
from console.test_pages import visit, words


def test_full_lease_is_marked_and_keys_never_expire(plain_url, tmp_path):
    check_full_lease(plain_url, tmp_path)
    with quorate.connect(plain_url, timeout=PATIENCE) as client, visit(plain_url) as http:
        client.put("lasting", b"")
        assert re.search("lasting .* never", words(http.get("/coordination")))
