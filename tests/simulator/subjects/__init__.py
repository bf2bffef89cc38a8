"""Each file adds one part of Quorate to stories, or generates small stories about it."""
