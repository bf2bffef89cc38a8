# distutils: language = c++
# distutils: sources = csrc/buffer.c csrc/crc32c.c
"""The Raft protocol as a pure state machine: one module, made of the files below. Read them in this order.

``structs.hpp`` has the state and draws the roles. Nothing here depends on files, sockets, clocks or the store.

The comments cite two texts of 2014: ``Raft §x`` is the extended version of the paper by Ongaro and Ousterhout, ``dissertation
§x`` is Ongaro's "Consensus: Bridging Theory and Practice".
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.list cimport PyList_GET_ITEM
from cpython.object cimport PyObject
from cython.operator cimport dereference, postincrement
from libc.stdint cimport uint16_t, uint32_t, uint64_t, uint8_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp, memcpy
from libcpp.deque cimport deque
from libcpp.map cimport map as ordered_map
from libcpp.string cimport string
from libcpp.utility cimport move, pair
from libcpp.vector cimport vector

from quorate.config import RaftConfig
from quorate.errors import Compacted, ConfigError, InvalidArgument, InvariantBroken, LimitExceeded
from quorate.raft import types
from quorate.raft.mutations import MUTATIONS
from quorate.raft.types import AddLearner, AddVoter, Entry, MoveMember, ProgressState, RaftState, RemoveMember

# A map of the functions. Every step ends with finish_update(), which lists the tasks of the caller.
#
# A proposal
#     leader      on_propose ─► append_proposal ─► append_entry, send_appends
#     follower    on_append_entries ─► append_entry, accept_append        the answer waits for the follower's disk
#     leader      on_append_entries_response ─► advance_commit_index      so does on_persisted, for the leader's own disk
#     all         finish_update                                           gives committed entries to the state machine
#
# An election
#     follower    on_tick ─► campaign                                     asks for pre-votes
#     voters      on_request_vote
#     candidate   on_request_vote_response ─► on_majority ─► campaign     asks for votes, in a higher term
#     candidate   on_request_vote_response ─► on_majority ─► become_leader
#
# A linearizable read
#     leader      on_read_index ─► broadcast_heartbeat                    a new round
#     followers   on_heartbeat
#     leader      on_heartbeat_response ─► advance_confirmed_round ─► answer_read

include "log.pxi"            # entries by index
include "configuration.pxi"  # members, and changes of them
include "history.pxi"        # which leadership wrote which entries
include "eviction.pxi"       # entries that are only on disk
include "core.pxi"           # sending, quorums, the end of a step
include "roles.pxi"          # becoming a follower
include "reads.pxi"          # linearizable reads
include "rollbacks.pxi"      # disks that go back in time
include "replication.pxi"    # appends and commits
include "snapshots.pxi"      # sending and receiving them, compaction
include "election.pxi"       # campaigns, votes, timeouts, transfers
include "invariants.pxi"     # checked after each step
include "step.pxi"           # one event in, one update out; begin here to follow a message
include "messages.pxi"       # Python classes: messages,
include "events.pxi"         # events,
include "update.pxi"         # updates,
include "codec.pxi"          # and their byte form
include "raft.pxi"           # the Python class for a node
