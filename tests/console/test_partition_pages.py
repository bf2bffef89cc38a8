"""The coordination page shows who owns each partition."""

import re

import quorate
from cli.running import PATIENCE, until
from console.test_pages import MARKUP, target, visit, words
from quorate.console import partitions


def consume(partition):
    if partition.number == 0:
        partition.commit(MARKUP.encode())


def test_page_shows_members_owners_and_checkpoints(url, monkeypatch):
    monkeypatch.setattr(partitions, "PAGE_PARTITIONS", 3)
    with quorate.connect(url, timeout=PATIENCE) as client, visit(url) as http:
        shop = client.namespace("shop/")
        with shop.partitions("eu/orders", 4, consume, member="a", data=b"10.0.0.7:80"):
            with shop.partitions("eu/orders", 4, consume, member="b", wait_for_restart=600) as second:
                until(lambda: second.owned == [2, 3])
            listing = http.get("/coordination?namespace=shop/")
            assert "eu/orders partitions count 4" in words(listing)
            link = target(listing, "eu/orders")
            until(lambda: f"0 a {MARKUP}" in words(http.get(link)))
            page = http.get(link)
            assert re.search("2 of 4 partitions owned .* a active 10.0.0.7:80 2 b absent awaited by 2", words(page))
            assert re.search(r"1 a – \d+ 2 no owner waits for b – – Next page", words(page))
            assert MARKUP not in page.text
            assert "3 no owner waits for b" in words(http.get(target(page, "Next page")))
        assert "not a set of partitions" in words(http.get("/coordination?partitions=61"))
