"""The classes for threads, which tools/sync_faces.py generates from those for asyncio in the folder above."""
