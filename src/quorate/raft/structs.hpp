/* The structs of the protocol: messages, events, updates and the state of a node. The only code here manages references to
 * buffers. The rules are free functions in the .pxi files of this folder.
 *
 * Nothing here depends on Python, files, sockets or clocks. Fields that end in `_us` are microseconds of the monotonic clock
 * of the caller. Index 0 means "before the first entry", and id 0 means "no node". */
#ifndef QUORATE_RAFT_STRUCTS_HPP
#define QUORATE_RAFT_STRUCTS_HPP

#include <cstdint>
#include <deque>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "entry.h"

namespace quorate {

using std::uint64_t;
using std::uint8_t;

/* An entry that owns one reference to its payload: copying retains the buffer, destroying releases it. */
struct EntryRef : entry {
    EntryRef() noexcept : entry{} {}
    explicit EntryRef(const entry &other) noexcept : entry(entry_retained(&other)) {}
    EntryRef(const EntryRef &other) noexcept : entry(entry_retained(&other)) {}
    EntryRef(EntryRef &&other) noexcept : entry(other) { other.data = nullptr, other.length = 0; }
    EntryRef &operator=(EntryRef other) noexcept {
        std::swap(static_cast<entry &>(*this), static_cast<entry &>(other));
        return *this;
    }
    ~EntryRef() { buffer_release(data); }
};

/* A cluster configuration (Raft §6). While `outgoing` is not empty the configuration is joint: every decision then needs a
 * majority of `incoming` and a majority of `outgoing`. All lists are sorted and free of duplicates.
 *
 *   old voters ─────── add or remove one voter ───────► new voters
 *       │                                                   ▲
 *       └── any other change ──► old and new voters ────────┘ when the joint configuration is committed
 *                                (joint) */
struct Configuration {
    std::vector<uint64_t> incoming, outgoing, learners;
    std::vector<uint64_t> learners_next; /* voters of `outgoing` that become learners when the joint state ends */
    std::vector<std::pair<uint64_t, uint64_t>> incarnations; /* (member, incarnation); a member without one is not bound yet */
    std::vector<std::pair<uint64_t, std::string>> endpoints; /* (member, name and address), which the protocol never reads */
    bool auto_leave = false; /* the leader ends the joint state by itself once it is committed */
};

/* The RPCs of the Raft paper, each as two messages. Heartbeat is an AppendEntries of its own type, so that it stays small and
 * is answered without a look at the log. */
enum MessageType : uint8_t {
    REQUEST_VOTE = 1,          /* candidate to voters; also a pre-vote */
    REQUEST_VOTE_RESPONSE,
    APPEND_ENTRIES,            /* leader to followers and learners */
    APPEND_ENTRIES_RESPONSE,
    HEARTBEAT,                 /* leader to followers and learners */
    HEARTBEAT_RESPONSE,
    INSTALL_SNAPSHOT,          /* leader to a follower that is far behind: one chunk */
    INSTALL_SNAPSHOT_RESPONSE,
    TIMEOUT_NOW,               /* leader to the target of a transfer: campaign at once (dissertation §3.10) */
    FORWARD_PROPOSAL,          /* follower to leader, for a client of the follower */
    FORWARD_PROPOSAL_RESPONSE,
    FORWARD_READ,              /* follower to leader: which index makes a read linearizable? (§6.4) */
    FORWARD_READ_RESPONSE,
    MESSAGE_TYPES
};

/* What a follower knows about its history and the leader's (rollbacks.pxi). Only a leader sends the last value.
 *
 *   UNKNOWN ── a heartbeat has the leader's history ──► AGREES
 *      └──────────────────────────────────────────────► DIFFERS ── a majority follows the leader ──► OUTVOTED */
enum Comparison : uint8_t { HISTORY_AGREES = 0, HISTORY_UNKNOWN, HISTORY_DIFFERS, HISTORY_OUTVOTED };

/* One struct for all messages. Each comment names the message types that use the field; unused fields are 0. The names of a
 * union share one number of the byte form, to which no number can be added without a new version of that form. */
struct Message {
    uint8_t type = 0;
    bool pre_vote = false;     /* RequestVote and its response */
    bool transfer = false;     /* RequestVote: the leader itself asked for this election */
    bool success = false;      /* responses: granted, appended or accepted */
    bool quiet = false;        /* AppendEntries: to be answered only if it is refused */
    uint8_t status = 0;        /* ForwardProposalResponse, ForwardReadResponse, HeartbeatResponse: a Status */
    uint64_t group = 0, sender = 0, receiver = 0, term = 0;
    uint64_t incarnation = 0;  /* of the sender */
    uint64_t index = 0;        /* last_log, prev_log, match or snapshot index; index of a forwarded proposal or read */
    uint64_t log_term = 0;     /* term of the entry at `index` */
    uint64_t commit = 0;       /* AppendEntries, Heartbeat: leader_commit */
    uint64_t round = 0;        /* AppendEntries, Heartbeat and responses: the heartbeat round that they belong to */
    union {
        uint64_t id = 0;       /* Forward*: number of the request on the forwarding node */
        uint64_t mark;         /* AppendEntries, Heartbeat, InstallSnapshot and responses: of the leadership */
    };
    /* AppendEntriesResponse that rejects. In a Heartbeat and its response, the hint is the last entry that the follower has
     * lost, and reject_index is the match index that it lacks. */
    uint64_t reject_index = 0, hint_index = 0, hint_term = 0;
    uint64_t length = 0;                                            /* InstallSnapshot, in bytes */
    union {
        uint64_t size = 0;                                          /* InstallSnapshot, in bytes */
        uint64_t turn;                                              /* Heartbeat: the voter that may write a snapshot. Its
                                                                       response: 1 if the sender wants to. */
    };
    union {
        uint64_t offset = 0;                                        /* InstallSnapshot and its response, in bytes */
        uint64_t comparison;                                        /* Heartbeat and its response: a Comparison */
    };
    union {
        uint64_t digest = 0;                                        /* InstallSnapshot */
        uint64_t prev_checksum;                                     /* AppendEntries that probes: of the entry at `index` */
        uint64_t receiver_incarnation;                              /* Heartbeat with a hint */
    };
    uint64_t configuration_index = 0;                               /* RequestVote: of the candidate's configuration */
    union {
        uint64_t leader = 0;                                        /* ForwardProposalResponse */
        uint64_t dissenter;                                         /* Heartbeat: a member whose history differs */
    };
    Configuration configuration;                                    /* InstallSnapshot */
    std::vector<EntryRef> entries;                                  /* AppendEntries, ForwardProposal; Heartbeat: history or supporters */
    EntryRef data;                                                  /* InstallSnapshot: the chunk, filled in by the caller */
};

/* The input of a step. events.pxi describes each one. */
enum EventType : uint8_t {
    TICK = 1,
    RECEIVE,
    PROPOSE,
    PROPOSE_CHANGE,
    PERSISTED,
    APPLIED,
    SNAPSHOT_PERSISTED,
    SNAPSHOT_FAILED,
    READ_INDEX,
    TRANSFER_LEADERSHIP,
    CAMPAIGN,
    FORGET_LEADER,
    COMPACT,
    UNREACHABLE,
    LEADER_CONNECTION_CLOSED,
    DISK_STALLED,
    FETCHED,
    EVENT_TYPES
};

enum ChangeType : uint8_t { ADD_VOTER = 1, ADD_LEARNER, REMOVE_MEMBER, MOVE_MEMBER, CHANGE_TYPES };
enum JointMode : uint8_t { JOINT_AUTO = 0, JOINT_EXPLICIT, JOINT_LEAVE, JOINT_MODES };

struct Change {
    uint8_t type = 0;
    uint64_t id = 0, incarnation = 0;
    std::string endpoint; /* name and address of the member; empty: unchanged */
};

struct Event {
    uint8_t type = 0;
    uint8_t mode = 0;            /* ProposeChange: a JointMode. DiskStalled: 1 if stalled, 2 if full. ReadIndex: 1 if a lease is
                                    not enough. Propose and Receive of a forwarded proposal: 1 if it may use the reserve.
                                    Compact: 1 if `ticket` is the new base of the log. */
    uint64_t now_us = 0;
    uint64_t id = 0;             /* of the request, or of the target or peer */
    uint64_t ticket = 0, index = 0, term = 0, size = 0, digest = 0;
    const Message *message = nullptr; /* Receive: borrowed for the length of the step */
    std::vector<EntryRef> entries;    /* Propose, Fetched */
    std::vector<Change> changes;      /* ProposeChange */
};

/* The outcome of a proposal or a read. Every status but the first two proves that nothing was appended. */
enum Status : uint8_t {
    ACCEPTED = 0,      /* appended; a read may be served */
    FORWARDED,         /* sent to the leader, whose answer may never come */
    NO_LEADER,
    NOT_LEADER,        /* this node does not forward requests */
    OVERLOADED,        /* too many uncommitted bytes, or waiting reads */
    TRANSFERRING,      /* leadership is being transferred */
    CHANGE_IN_FLIGHT,  /* an earlier change of members is not committed */
    NO_COMMIT_IN_TERM, /* members can change after the first commit of this term */
    INVALID,
    STALLED,           /* the leader's disk does not answer */
    NOT_VOTER,         /* the target of a transfer cannot lead */
    LEADER_CHANGED,    /* while the read waited */
    NO_ROOM, /* a majority of the disks is full: only proposals that free space are accepted */
    STATUSES
};

struct HardState {
    uint64_t term = 0, vote = 0, commit = 0;
};

struct SnapshotChunk {
    uint64_t index = 0, term = 0, offset = 0, size = 0, digest = 0;
    uint64_t configuration_index = 0; /* of `configuration`, the newest one that the snapshot covers (Raft §7) */
    bool done = false;
    Configuration configuration;
    EntryRef data;
};

struct ReadResult {
    uint64_t id = 0, index = 0;
    uint8_t status = 0;
};

struct ProposalResult {
    uint64_t id = 0, index = 0, term = 0, leader = 0;
    uint8_t status = 0;
};

/* Evicted entries that the caller has to read from its log, for a peer (eviction.pxi). They all have one term. */
struct Fetch {
    uint64_t id = 0, peer = 0, first_index = 0, last_index = 0, term = 0;
    uint64_t max_bytes = 0; /* of their payloads; the first entry may exceed it */
};

/* The tasks that one step leaves to its caller, in the order in which the caller must do them. */
struct Update {
    uint64_t ticket = 0;                 /* identifies these writes in the Persisted event; 0: nothing to write */
    bool has_hard_state = false, sync = false, has_chunk = false;
    uint8_t role = 0;
    HardState hard_state;
    uint64_t first_index = 0;            /* of `entries`; they replace everything that storage has from this index on */
    std::vector<EntryRef> entries;
    SnapshotChunk chunk;
    std::vector<Message> messages;       /* may be sent at once */
    std::vector<Message> messages_after; /* may be sent when all writes up to this update are durable */
    uint64_t apply_index = 0;            /* of the first of `apply` */
    std::vector<EntryRef> apply;
    std::vector<ReadResult> reads;
    std::vector<ProposalResult> proposals;
    std::vector<Fetch> fetches;
    uint64_t deadline_us = 0, term = 0, leader = 0, commit = 0;
};

/* Roles (Raft §5.1, Figure 4), with the pre-vote of dissertation §9.6 between follower and candidate.
 *
 *     ┌──────────────── TimeoutNow from the leader (transfer, §3.10) ────────────────┐
 *     │                                                                              ▼
 *   FOLLOWER ── election timeout ──► PRE_CANDIDATE ── majority would vote ──► CANDIDATE ── majority voted ──► LEADER
 *     ▲                                 │     ▲                                │     │                           │
 *     │                                 │     └─────── election timeout ───────┘     │                           │
 *     └─────────────────────────────────┴────────────────────────────────────────────┴───────────────────────────┘
 *
 * Every role becomes FOLLOWER when it sees a higher term or the leader of this term; a candidate also when a majority refuses;
 * a leader also when it had no contact with a majority for an election timeout, when its disk stalls, and when its own removal
 * is committed. */
enum Role : uint8_t { FOLLOWER = 0, PRE_CANDIDATE, CANDIDATE, LEADER };

/* Entries are kept in blocks: appending never moves an entry, each end wastes less than a block, and removing the head costs
 * as much as it removes.
 *
 *     compacted ──── snapshot_index │ only on disk ──── evicted_index │ in memory ──── last_index */
enum { LOG_BLOCK = 512 };

struct Log {
    uint64_t snapshot_index = 0, snapshot_term = 0; /* of the last entry that was compacted */
    uint64_t evicted_index = 0;                     /* ≥ snapshot_index; of the last entry that is not in memory */
    uint64_t last_index = 0;                        /* ≥ evicted_index */
    uint64_t last_term = 0;                         /* term of the entry at last_index */
    uint64_t payload_bytes = 0;                     /* of the entries in memory */
    uint64_t appended_bytes = 0;                    /* of all entries that were ever appended */
    uint64_t base = 0;                              /* index of slot 0 of the first block; base ≤ evicted_index + 1 */
    std::deque<std::pair<uint64_t, uint64_t>> evicted_terms; /* (first index, term) of the entries that are only on disk */
    std::deque<entry *> blocks;                     /* each has the sum of its payloads behind the last slot */
    std::deque<std::pair<entry *, uint32_t>> reclaimable; /* removed blocks and their used slots; log_reclaim frees them */
    uint32_t reclaimable_slot = 0;                  /* next slot to free in the first of them */
    std::deque<std::pair<uint64_t, Configuration>> configurations; /* by index, newest last; the first is at or before
                                                                      snapshot_index, so that every index has one */
    Log() = default;
    Log(const Log &) = delete;
    Log &operator=(const Log &) = delete;
};

/* An AppendEntries that was sent and not acknowledged yet. */
struct Inflight {
    uint64_t last_index, bytes;
};

/* How the leader replicates to a follower.
 *
 *    ┌──────────── the follower accepts an append ───────────┐
 *    │                                                       ▼
 *   PROBE ◄── a rejection, or the peer is unreachable ── REPLICATE
 *    │  ▲                                                 │    ▲
 *    │  └──── it failed ─────┐                            │    │
 *    └──── compacted ─────► SNAPSHOT ◄──── compacted ─────┘    │
 *                              └───── the follower has it ─────┘
 *
 * PROBE sends one message and waits for the answer, to find where the logs agree. REPLICATE sends ahead of the answers, within
 * limits. SNAPSHOT sends chunks and no entries, because the next entry that the follower needs is compacted. */
enum ProgressMode : uint8_t { PROBE = 0, REPLICATE, SNAPSHOT };

/* A follower or learner, as the leader sees it. */
struct Progress {
    uint64_t match_index = 0;       /* the logs are known to agree up to here; < next_index */
    uint64_t next_index = 1;        /* next entry to send */
    uint8_t mode = PROBE;
    bool paused = false;            /* probe: a message was sent and no answer came */
    bool learner = false;
    bool disk_full = false;         /* as its last answer said */
    bool wants_turn = false;        /* to write a snapshot, as its last answer said */
    std::deque<Inflight> inflights; /* replicate: at most max_inflight_messages and max_inflight_bytes */
    uint64_t inflight_bytes = 0;
    uint64_t acked_round = 0;       /* newest heartbeat round that it answered in this term */
    uint64_t last_response_us = 0;  /* when it last answered in this term */
    uint64_t snapshot_index = 0;    /* snapshot: the one being sent; replication continues after it */
    uint64_t snapshot_term = 0;
    uint64_t snapshot_offset = 0;   /* bytes that the peer is known to have */
    bool snapshot_waiting = false;  /* a chunk was sent and no answer came */
    uint64_t snapshot_sent_at_us = 0;
    uint64_t snapshot_size = 0, snapshot_digest = 0, snapshot_configuration_index = 0;
    Configuration snapshot_configuration; /* copied, so that a newer snapshot of this node does not disturb the transfer */
    uint64_t fetch_id = 0;          /* of the Fetch that is under way for it; 0: none is */
    uint64_t appended_at_fetch = 0; /* Log.appended_bytes when the last one began */
    uint64_t sent_commit = 0;       /* commit index of the last AppendEntries */
    uint64_t history_round = 0;     /* in which it last got the history that it asked for */
    uint64_t dissent_round = 0;     /* its history differs: a majority that answers this round outvotes it */
    uint64_t doubt_round = 0;       /* it seems to lack acknowledged entries: its answer to this round decides */
    uint64_t lost_index = 0, lost_incarnation = 0; /* its disk went back: what it had acknowledged, until it has that again */
};

/* The entries of one term, up to the next span. `mark` tells two leaders of one term apart; 0: not known. */
struct Span {
    uint64_t first_index, term, mark;
};

/* What a node needs to notice that a disk went back in time (history.pxi, rollbacks.pxi). */
struct History {
    bool is_compared = false;       /* whether this node takes part */
    std::vector<Span> own;          /* ends with the log, and begins as early as is known */
    std::vector<Span> leaders;      /* as the leadership with `mark` sent it */
    std::vector<Span> incoming;     /* of the snapshot that is being received */
    uint64_t mark = 0;              /* of the own leadership, or of the one with which this node compared itself last */
    uint64_t conflict_index = 0;    /* from here on `own` contradicts `leaders`; 0: it does not */
    bool is_outvoted = false;       /* a majority has another history: the caller must stop this node */
    std::map<uint64_t, uint64_t> dissenters; /* members with another history, and until when they get no vote */
    uint64_t acknowledged_index = 0, acknowledged_term = 0; /* the last entry of this node before its disk went back */
    uint64_t rollbacks = 0;         /* confirmed ones, of this node and of its followers */
    uint64_t rolled_back = 0;       /* the member of the last one */
};

/* A round of heartbeats. A majority that answers it still followed this leader when the round was sent. */
struct Round {
    uint64_t number, sent_at_us;
};

/* A read that the leader has accepted and not answered. */
struct PendingRead {
    uint64_t id;        /* chosen by the requester */
    uint64_t requester; /* this node, or the follower that forwarded the read */
    uint64_t index;     /* the read may be served when this index is applied */
    uint64_t round;     /* a majority must answer this round or a later one; 0: no entry of this term is committed yet */
};

/* A read that a follower sent to its leader. */
struct ForwardedRead {
    uint64_t token, id, expires_at_us;
};

/* A write that was handed to the caller and is not reported durable yet. */
struct PendingWrite {
    uint64_t ticket, since_us, last_index, last_term;
};

/* Why a message or event was ignored. Raft.state() counts them by name. */
enum Rejection : uint8_t {
    REJECT_GROUP = 0,   /* of another Raft group */
    REJECT_RECEIVER,    /* for another node */
    REJECT_SENDER,      /* from an unknown peer, or from one that may not send it */
    REJECT_TYPE,        /* of an unknown type, or with an invalid configuration */
    REJECT_TERM,        /* with a term that no correct node would send */
    REJECT_INDEX,       /* with an index that no correct node would send */
    REJECT_INCARNATION, /* from a member that lost its data directory */
    REJECT_STALE,       /* late or repeated: normal in a network */
    REJECT_LIMIT,       /* too large */
    REJECT_EVENT,       /* an event of the caller that does not fit the state */
    REJECT_SNAPSHOT,    /* with sizes that do not fit the snapshot */
    REJECTIONS
};

/* RaftConfig in native form. */
struct Settings {
    uint64_t heartbeat_us = 50000, election_timeout_min_us = 150000, election_timeout_max_us = 300000;
    uint64_t lease_us = 0; /* for how long an answered round allows reads: a little less than the minimum election timeout */
    uint64_t disk_stall_us = 1000000, hint_delay_max_us = 10000;
    bool pre_vote = true;      /* ask whether an election can be won before the term is raised (dissertation §9.6) */
    bool check_quorum = true;  /* a leader without contact to a majority steps down (§6.2) */
    bool lease_reads = false;  /* reads without a round of heartbeats; needs clocks of nearly equal speed (§6.4.1) */
    bool forward = true;       /* a follower forwards proposals and reads to its leader */
    uint64_t max_message_bytes = 1 << 20, max_inflight_messages = 256, max_inflight_bytes = 8 << 20;
    uint64_t max_uncommitted_bytes = 64 << 20; /* a reserve beyond it is for proposals that free something */
    uint64_t max_apply_bytes = 1 << 20, snapshot_chunk_bytes = 256 << 10;
    uint64_t compaction_tail = 0, compaction_tail_bytes = 0, max_pending_reads = 65536;
    bool evicts = false;       /* the caller can read entries from its disk, so only their tail stays in memory */
};

/* The state of one node in one Raft group. The names are those of Figure 2 in the paper. */
struct Core {
    uint64_t id = 0, group = 0, incarnation = 0;
    Settings settings;

    /* Persistent state (Figure 2). It is durable before a message that depends on it is sent. */
    uint64_t current_term = 0;      /* never decreases */
    uint64_t voted_for = 0;         /* changes only with the term, or from 0 */
    Log log;

    /* Volatile state. */
    uint8_t role = FOLLOWER;
    uint64_t leader = 0;            /* of current_term; 0 if unknown */
    uint64_t commit_index = 0;      /* never decreases; ≤ log.last_index */
    uint64_t last_applied = 0;      /* ≤ applying ≤ commit_index */
    uint64_t applying = 0;          /* last entry that was handed to the state machine */
    uint64_t configuration_index = 0; /* log index of the configuration in force */

    /* Durability. The caller writes while the protocol continues. The writes of an update have a ticket, and Persisted(ticket)
     * reports that all writes up to it are durable. persisted_index ≤ submitted_index ≤ log.last_index. */
    uint64_t persisted_index = 0;   /* last entry that is durable on this node */
    uint64_t submitted_index = 0;   /* last entry that was handed to the caller to be written */
    uint64_t next_ticket = 1;
    uint64_t hard_state_ticket = 0; /* newest write that contains a term or vote */
    uint64_t durable_ticket = 0;
    HardState submitted_hard_state;
    std::deque<PendingWrite> pending_writes;

    /* Time and the disk. */
    uint64_t now_us = 0;            /* of the newest event */
    uint64_t election_deadline_us = 0;
    uint64_t last_leader_contact_us = 0;
    bool suspects_leader = false;   /* the connection from the leader was closed */
    bool disk_stalled = false;
    bool disk_full = false;         /* the remaining space is for term, vote, and proposals that free something */
    bool log_full = false;          /* set by the caller: the log has used up its memory, so only the reserve takes proposals */
    bool removed = false;           /* set by the caller: the others say that this node is no member, so it does not campaign */
    uint64_t next_transfer_us = 0;  /* leader with a full disk: when to look again for a voter that has space */
    bool campaign_transfer = false; /* the next campaign was requested by the leader */
    uint64_t transfer_campaign_until_us = 0;

    /* Candidate: (voter, granted) of this campaign. */
    std::vector<std::pair<uint64_t, bool>> votes;

    /* Leader. */
    std::map<uint64_t, Progress> progress; /* every other member; ordered, so that a run can be repeated */
    uint64_t term_start_index = 0;  /* the no-op of this term */
    uint64_t uncommitted_bytes = 0;
    bool use_reserve = false;       /* the proposal of this step may exceed max_uncommitted_bytes */
    uint64_t heartbeat_deadline_us = 0;
    uint64_t round = 0;             /* number of the newest heartbeat round */
    std::deque<Round> rounds;       /* those that no majority has answered yet */
    uint64_t confirmed_round = 0;   /* newest round that a majority answered */
    uint64_t lease_until_us = 0;
    bool needs_round = false;       /* a read waits for a round that was not sent yet */
    std::deque<PendingRead> pending_reads;
    uint64_t last_fetch_id = 0;
    uint64_t transfer_target = 0, transfer_deadline_us = 0;
    bool transfer_sent = false;
    std::map<uint64_t, uint64_t> observed_incarnations; /* of members that are not bound to one yet */
    std::map<uint64_t, std::string> known_endpoints; /* given at the start; a leader adds those that the configuration lacks */

    /* Reads that wait until last_applied reaches their index. */
    std::deque<ReadResult> ready_reads;

    /* Follower. */
    std::deque<ForwardedRead> forwarded_reads;
    uint64_t read_token = 0;        /* starts at a random number, so that no answer to a read of an earlier run is accepted */

    /* Snapshots: the newest of this node that it can send, and the one that it is receiving. */
    uint64_t own_snapshot_index = 0, own_snapshot_term = 0, own_snapshot_size = 0, own_snapshot_digest = 0;
    Configuration own_snapshot_configuration;
    uint64_t own_snapshot_configuration_index = 0;
    SnapshotChunk incoming_snapshot; /* index 0: none. `offset`: bytes received. `done`: waits for SnapshotPersisted. */
    bool wants_turn = false;        /* set by the caller: a snapshot is due, or is being written */
    uint64_t turn = 0;              /* the voter that may write a snapshot, as the leader has decided; 0: none wants to */

    History history;

    uint64_t random = 0;            /* state of the seeded generator */
    uint64_t rejected[REJECTIONS] = {};

    /* Values after the previous step, for the invariants that compare two states. */
    struct {
        uint64_t term, vote, commit, applied, last_index;
        uint8_t role;
    } previous = {};
    bool failed = false;            /* an invariant was violated: no further step is made */
    uint8_t mutation = 0;           /* debug builds only: a known bug to reproduce */
};

} // namespace quorate

/* Whether tests put this known bug back. A release build contains none of them. */
#ifdef QUORATE_DEBUG
#define QUORATE_MUTATION(core, number) ((core)->mutation == (number))
#else
#define QUORATE_MUTATION(core, number) 0
#endif

#ifndef QUORATE_BUILD_NAME
#define QUORATE_BUILD_NAME "release"
#endif

#endif
