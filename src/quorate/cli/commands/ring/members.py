"""The notation for members of a ring on a command line: ``n1``, ``n3:2``, ``n3:2@eu``.

The ring checks whether a name or a weight is allowed.
"""

from __future__ import annotations

import ipaddress
import os
import re
import sys
from collections.abc import Iterable
from typing import Final

from quorate._text import decode_text
from quorate.cli.inputs.text import without_comments, words
from quorate.errors import InvalidArgument
from quorate.ring import Member

__all__ = ["NOTATION", "parse_member", "parse_members"]

NOTATION: Final = "NAME, NAME:WEIGHT or NAME:WEIGHT@ZONE"
PORT_AFTER_HOST: Final = 20
"""After an address or a name with a dot, an integer this large may be a port. No service uses a lower one."""
PORT_AFTER_ANY: Final = 1000
"""After any name, an integer this large may be a port."""


def parse_member(text: str) -> Member:
    """Parse one member. A number after the last colon is the weight.

    If that number may also be a port, as in ``10.0.0.7:80``, the notation is refused. Another program could use the
    whole text as the name, and place the keys differently.

    >>> parse_member("n3:2@eu")
    Member('n3', weight=2.0, zone='eu')
    """
    name, at, zone = text.partition("@")
    if at and not zone:
        raise InvalidArgument(f"{text!r} has an @ without a zone; write {NOTATION}")
    head, colon, tail = name.rpartition(":")
    if not colon:
        if ":" in zone:
            raise InvalidArgument(
                f"{text!r} has a colon in its zone; the weight comes before the zone: {name}:1@{zone}"
            )
        return Member(name, zone=zone or None)
    if not tail and not _is_ipv6(name):
        raise InvalidArgument(f"{text!r} has a colon without a weight; write {NOTATION}")
    try:
        weight = float(tail)
    except ValueError:
        return Member(name, zone=zone or None)  # a colon inside the name
    if _is_ipv6(name):
        raise InvalidArgument(
            f"{text!r} is ambiguous: an IPv6 address, or one with a weight; write the weight too: {name}:1.0"
        )
    if tail.isdigit() and int(tail) >= (PORT_AFTER_HOST if _is_host(head) else PORT_AFTER_ANY):
        raise InvalidArgument(
            f"{text!r} is ambiguous: node {head!r} with weight {tail}, or a name with a port; write {name}:1 if "
            f"{tail} is the port, and {name}.0 if it is the weight"
        )
    return Member(head, weight=weight, zone=zone or None)


def _is_ipv6(text: str) -> bool:
    try:
        return ipaddress.ip_address(text).version == 6
    except ValueError:
        return False


def _is_host(text: str) -> bool:
    return text == "localhost" or (("." in text or text.endswith("]")) and ":" not in text.rpartition("]")[2])


def parse_members(texts: Iterable[str]) -> list[Member]:
    """Parse members from texts that each hold one or more. ``-`` means standard input."""
    texts = list(texts)
    if any(text.strip() == "-" for text in texts):
        if sys.stdin is None:
            raise InvalidArgument("cannot read the list of nodes: standard input is closed; pipe it in")
        piped = decode_text(sys.stdin.buffer.read(), "standard input")
        texts = [piped if text.strip() == "-" else text for text in texts]
    if "#" in texts:  # the shell has split the lines, so the end of the comment is lost
        raise InvalidArgument('a comment is among the nodes; put the list in quotation marks, as "$(cat FILE)"')
    texts = [without_comments(text) for text in texts]
    for text in texts:
        if any("\udc80" <= char <= "\udcff" for char in text):
            raise InvalidArgument(f"the list of nodes {text!r} is not valid UTF-8; save its file as UTF-8")
        if comma := re.search(r"(?<!\S)\S+:\d+,\d+(?![^\s,;])", text):
            raise InvalidArgument(
                f"{comma[0]!r} has a comma in its weight; write {comma[0].replace(',', '.')!r}, or put a space "
                "after the comma if another node follows"
            )
    nodes = [word for text in texts for word in words(text)]
    for word in nodes:
        if word in ("-", "*", "//", "--", "=", "|") or re.fullmatch(r"\[[^\]]*|[^\[]*\]|\(.*", word):
            raise InvalidArgument(
                f"{word!r} does not look like a node; list only nodes, as {NOTATION}, and begin comments with #"
            )
    if len(nodes) == 1 and os.path.isfile(nodes[0]):
        raise InvalidArgument(
            f'{nodes[0]!r} is a file, not a list of nodes; write "$(cat {nodes[0]})", or {nodes[0]}:1 if it is a node'
        )
    members = [parse_member(word) for word in nodes]
    for text in texts:
        _refuse_table(text)
    _refuse_pairs(members)
    return members


def _refuse_table(text: str) -> None:
    """Refuse lines with columns, in which only the first word is a node. A comma at its end continues a line."""
    lines = [line.strip() for line in re.sub(r",[ \t]*\r?\n", ", ", text).splitlines() if words(line)]
    for line in lines if len(lines) > 1 else ():
        if len(words(line)) > 1:
            raise InvalidArgument(
                f"the line {line!r} has several words, which may be one node with its alias or weight; write one node "
                f"on each line, as {NOTATION}, or all nodes on one line"
            )


def _refuse_pairs(members: list[Member]) -> None:
    """Refuse a table of two columns whose line ends are lost, as in ``$(cat FILE)`` without quotation marks."""
    firsts, seconds = ({_kind_of(member.name) for member in members[start::2]} for start in (0, 1))
    if len(members) >= 4 and len(members) % 2 == 0 and len(firsts) == len(seconds) == 1 and firsts != seconds:
        raise InvalidArgument(
            f"the nodes look like pairs, in which {members[1].name!r} is the alias or weight of {members[0].name!r}; "
            f"write each node as {NOTATION}, or list them in another order if all are nodes"
        )


def _kind_of(name: str) -> str:
    if re.fullmatch(r"\d+(\.\d+)?", name):
        return "number"
    return "address" if "." in name or ":" in name else "name"
