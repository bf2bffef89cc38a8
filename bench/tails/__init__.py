"""The tail of the latency through the day of a cluster: `python -m bench tails`. Start reading at `day.py`."""
