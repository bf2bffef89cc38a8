"""Text from files and pipes is decoded alike, however it is cut into reads."""

import os

import pytest

from quorate._text import decode_text
from quorate.backends.environment import with_environment
from quorate.backends.urls import parse_service_url
from quorate.cli.inputs.text import read_lines
from quorate.errors import ConfigError

TEXT = "alice\r\nZoë\n"
FILES = [TEXT.encode(), *(f"\ufeff{TEXT}".encode(encoding) for encoding in ("utf-8", "utf-16-le", "utf-16-be"))]


def lines_of(data, size):
    chunks = (data[start : start + size] for start in range(0, len(data), size))
    return [line for batch in read_lines(lambda _: next(chunks, b""), "keys") for line in batch]


@pytest.mark.parametrize("data", FILES)
def test_byte_order_mark_chooses_the_encoding(data, tmp_path):
    assert decode_text(data, "keys") == TEXT
    for size in 1, 2, 3, 100:
        assert lines_of(data, size) == [b"alice", "Zoë".encode()]
    (tmp_path / "token").write_bytes(data)
    environ = {"CONSUL_HTTP_TOKEN_FILE": str(tmp_path / "token")}
    assert with_environment(parse_service_url("consul://h"), environ).password == TEXT.strip()


def test_truncated_file_is_refused_with_its_line():
    with pytest.raises(ConfigError, match="keys, line 2: byte 0x0a is not UTF-16-LE"):
        lines_of(FILES[2][:-1], 100)


def test_short_first_line_is_read_before_the_next_arrives():
    reader, writer = os.pipe2(os.O_NONBLOCK)  # a further read would raise
    try:
        os.write(writer, b"a\n")
        assert next(read_lines(lambda size: os.read(reader, size), "keys")) == [b"a"]
    finally:
        os.close(reader)
        os.close(writer)
