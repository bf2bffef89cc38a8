"""What a limiter and a cache cost inside a request: `report.py` directs the processes of `service.py`."""
