"""Service discovery: ``client.services`` registers programs, finds them, and picks one for each request.

::

    services.py       Services, the public class
    registration.py   keeps an instance of this process registered, with its status
    listing.py        stores a registration in a key of a session
    catalog.py        stores and follows registrations in Consul's catalog instead
    checks.py         health checks and their thresholds
    directory.py      merges registrations into instances
    picking.py        load balancing: round robin, least outstanding requests, or by key
    instance.py       an instance, and its stored form

Like a recipe, the logic is written once, as flows over a backend. A check contacts only the registered address, from
the process that registered it.
"""

from quorate.services.checks import CallCheck, Check, HTTPCheck, TCPCheck, TTLCheck
from quorate.services.instance import Instance

__all__ = ["CallCheck", "Check", "HTTPCheck", "Instance", "TCPCheck", "TTLCheck"]
