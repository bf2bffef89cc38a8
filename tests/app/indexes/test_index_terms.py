"""Terms sort as their values do in Python, and the last rows of a range are found by reading forward."""

import asyncio
import bisect
import enum
import random
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from types import SimpleNamespace
from uuid import UUID

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quorate.app.core._core import join_term
from quorate.app.stores.reverse_scan import read_backward
from quorate.app.values.terms import encode_part, split_parts

ZONES = st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
NUMBERS = st.one_of(
    st.booleans(), st.integers(), st.floats(allow_nan=False), st.decimals(allow_nan=False),
    st.integers(-3, 3).map(lambda offset: 2**60 + offset), st.integers(-3, 3).map(lambda offset: -(2**60) + offset),
)  # fmt: skip
FAMILIES = [
    NUMBERS, st.text("\0\1a%'/\xff\uffff\U0001f511", max_size=3), st.binary(max_size=3), st.uuids(), st.dates(),
    st.datetimes(timezones=ZONES), st.times(timezones=ZONES),
]  # fmt: skip
TERMS = st.lists(st.sampled_from(FAMILIES), min_size=1, max_size=3).flatmap(
    lambda parts: st.tuples(*[st.tuples(st.tuples(*parts), st.integers(1, 3)).map(lambda x: x[0][: x[1]])] * 2)
)


def encode_term(term):
    return join_term(b"", term, encode_part)


@given(TERMS)
@example(((0.0,), (-0.0,)))
@example(((Decimal("0.1"),), (0.1,)))
@example(((Decimal("0.10"),), (Decimal("0.1"),)))
@example(((Decimal("1e-400"),), (Decimal("-1e-400"),)))
@example(((-(10**400),), (float("-inf"),)))
@example(((Decimal("-0.1"), 9), (Decimal("-0.100000000000000000000000000000001"), 1)))
@example((("\ud800",), ("\ue000",)))
def test_terms_sort_as_in_python(pair):
    (a, b), (first, second) = pair, map(encode_term, pair)
    assert (first < second, first == second) == (a < b, a == b)
    assert first == second or not second.startswith(first)
    assert split_parts(first + b"key") == list(map(encode_part, a))


def test_stored_forms_stay_the_same():
    color = enum.Enum("Color", {"RED": "r"})
    noon = datetime(1970, 1, 1, 12, tzinfo=timezone(timedelta(hours=12)))
    term = (color.RED, b"\0", True, -2.0, Decimal("0.1"), UUID(int=1), date(1, 1, 1), noon, noon.timetz())
    assert encode_term(term).hex() == (
        "73720001" "6200ff0001" "6ebff00000000000003d" "6e3fffffffffffffff3d" "6ebfb999999999999a3c7fffffffffffffff312e"
        "7500000000000000000000000000000001" "640000000000000001" "6d8000000000000000" "748000000000000000" "2e"
    )  # fmt: skip


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        ("", "730001"),
        ("\0ä\ud800", "7300ffc3a4eda0800001"),
        (0, "6e80000000000000003d"),
        (-0.0, "6e80000000000000003d"),
        (float("-inf"), "6e000fffffffffffff3d"),
        (2**53, "6ec3400000000000003d"),
        (-(2**53), "6e3cbfffffffffffff3d"),
        (2**53 + 1, "6ec3400000000000003e800000000000000f" + b"9007199254740993.".hex()),
        (2**64, "6ec3f00000000000003d"),
    ],
    ids=ascii,
)
def test_text_and_numbers_keep_their_stored_forms_also_in_subclasses(value, stored):
    subclass = type("Subclass", (type(value),), {})
    assert encode_term(value).hex() == encode_term(subclass(value)).hex() == stored + "2e"


@pytest.mark.parametrize(
    "value", [float("nan"), Decimal("nan"), Decimal("snan"), datetime(2026, 1, 1), time(1), None, [1], (1,), 1j]
)
def test_values_without_an_order_are_refused(value):
    with pytest.raises(ValueError, match=r"cannot be ordered|no time zone"):
        encode_part(value)


@pytest.mark.parametrize("shape", ["times", "hashes", "outlier", "nested"])
def test_last_rows_take_few_reads(shape):
    rng = random.Random(1)
    keys = {
        "times": lambda: [b"i/" + encode_term(1.7e9 + number) + b"key" for number in range(50_000)],
        "hashes": lambda: [b"i/" + rng.randbytes(16).hex().encode() for _ in range(50_000)],
        "outlier": lambda: [b"i/a", *(b"i/m" + b"x" * 200 + b"%d" % number for number in range(50_000)), b"i/z"],
        "nested": lambda: [b"i/" + b"\0" * number for number in range(300)],
    }[shape]()
    keys.sort()
    reads = 0

    async def read(start, end, limit):
        nonlocal reads
        reads += 1
        first = bisect.bisect_left(keys, start)
        return [SimpleNamespace(key=key) for key in keys[first : first + limit] if key < end]

    for end in (b"i0", keys[len(keys) // 2], keys[10]):
        reads = 0
        rows = asyncio.run(read_backward(read, b"i/", end, 20))
        assert [row.key for row in rows] == [key for key in reversed(keys) if key < end][:20]
        print(reads)
        assert reads <= 100
