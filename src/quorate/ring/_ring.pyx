# cython: auto_pickle=False
# distutils: language = c
# distutils: sources = csrc/ketama.c csrc/md5.c csrc/placement.c csrc/points.c csrc/xxh3.c
"""The ring and the other placements, compiled as one module. Its parts are included in reading order.

Hashes (_hash.pyx) and members (_member.pyx) are separate modules, because form.py and placement_form.py use them too.
Nothing here may depend on consensus, storage or sockets.
"""

import array
import sys

cimport cython
from cpython.buffer cimport (
    PyBUF_C_CONTIGUOUS,
    PyBUF_FORMAT,
    PyBUF_WRITABLE,
    PyBuffer_Release,
    PyObject_GetBuffer,
    Py_buffer,
)
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.list cimport PyList_New, PyList_SET_ITEM
from cpython.mem cimport PyMem_RawCalloc, PyMem_RawFree, PyMem_RawMalloc
from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE, PyTuple_New, PyTuple_SET_ITEM
from cython cimport always_allow_keywords, boundscheck, final, no_gc
from libc.math cimport floor
from libc.stdint cimport UINT64_MAX, int32_t, uint16_t, uint32_t, uint64_t, uint8_t
from libc.string cimport memcpy
from quorate._csrc cimport load_le16, store_le16
from quorate.ring._hash cimport (
    PyBytes_AS_STRING,
    PyBytes_CheckExact,
    PyBytes_GET_SIZE,
    PyUnicode_CheckExact,
    PyUnicode_DATA,
    PyUnicode_GET_LENGTH,
    PyUnicode_IS_COMPACT_ASCII,
    hash_key,
    xxh3_64,
    xxh3_64_of_number,
)
from quorate.ring._member cimport Member, checked_unsigned, checked_weight, members_of, short_repr, stored_member

from collections.abc import Mapping
from dataclasses import dataclass as _dataclass
from math import gcd
from quorate import limits
from quorate._switches import refuse_boolean
from quorate.errors import EmptyRing, InvalidArgument, LimitExceeded
from quorate.limits import (
    NODE_NAME_MAX as _NAME_MAX,
    RING_NODES_MAX as _NODES_MAX,
    RING_POINTS_MAX as _POINTS_MAX,
    SLOTS_MAX as _SLOTS_MAX,
)
from quorate.ring import form, placement_form as _form, slot_plan as _slot_plan
from quorate.ring._hash import hash64 as _hash64
from quorate.ring.server_names import parse_server as _parse_server
from quorate.ring.values import Move, Range

include "arcs.pxi"    # ranges, shares and the differences between rings
include "batch.pxi"   # lookups of whole buffers
include "prefer.pxi"  # long preference lists
include "ring.pxi"    # the consistent-hash ring
include "placed.pxi"  # the base class of the other placements
include "placements.pxi"  # Jump, JumpBack, Rendezvous, Maglev
include "slots.pxi"   # SlotMap
include "ketama.pxi"  # Ketama
