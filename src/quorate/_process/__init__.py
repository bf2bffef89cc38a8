"""The process that hosts Quorate: its forks, its signals, and what differs between operating systems."""
