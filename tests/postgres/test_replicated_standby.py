"""A replica acknowledges only what the synchronous standby has, and its reads show no more than that."""

import pytest

import quorate
from postgres.ledger import PATIENCE
from postgres.setups import connect
from postgres.standbys import patient_url
from replicated.objects import PricedStock, Stock

pytestmark = pytest.mark.usefixtures("long_leases")


def test_command_and_upgrade_that_the_standby_lacks_are_not_acknowledged(synchronous):
    url = patient_url(synchronous)
    with connect(url) as client, client.replicated("stock", Stock, timeout=PATIENCE) as replica:
        assert replica.call(Stock.add, "pen", 100) == 100
    with connect(f"{url}&statement_timeout=1s") as caller, connect(f"{url}&statement_timeout=1s") as deployer:
        one, other = (client.replicated("stock", PricedStock, timeout=PATIENCE) for client in (caller, deployer))
        for replica in (one, other):
            assert replica.call(Stock.add, "pen", 0) == 100  # opens the session
            replica._follower.storage.timeout = 2.5
        synchronous.standby.stop()
        try:
            with pytest.raises(quorate.Indeterminate):
                one.call(Stock.add, "pen", 50)
            for replica in (one, other):
                with replica.read() as stock:
                    assert stock.counts == {"pen": 100}
            for _ in range(2):  # the second attempt may find the unconfirmed version
                with pytest.raises((quorate.Indeterminate, quorate.NotHappened)):
                    other.upgrade(2)
        finally:
            synchronous.fail_over()
    with connect(url) as client, client.replicated("stock", PricedStock, timeout=PATIENCE) as replica:
        assert replica.call(Stock.add, "pen", 0) in (100, 150)  # the client may have sent the command again
