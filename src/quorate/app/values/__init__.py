"""The codec of an app, its checks that a value arrives unchanged, and the reader of JSON."""
