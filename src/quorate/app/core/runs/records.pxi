# The fields of a run's structs, read in place as in ../records.pxi.

cdef extern from *:
    """
    typedef Record JournalEntryRecord, RunRecordRecord;
    static uint8_t STEP[32], RUN[32];
    """
    uint8_t[32] STEP, RUN

    ctypedef class quorate.app.core.records.runs.JournalEntry [object JournalEntryRecord, check_size ignore]:
        cdef object kind "slots[STEP[0]]", name "slots[STEP[1]]", started "slots[STEP[2]]", line "slots[STEP[3]]"
        cdef object digest "slots[STEP[4]]", arguments "slots[STEP[5]]", is_compensation "slots[STEP[6]]"
        cdef object position "slots[STEP[7]]", ended "slots[STEP[8]]", value "slots[STEP[9]]", error "slots[STEP[10]]"
        cdef object attempts "slots[STEP[11]]", until "slots[STEP[12]]", shape "slots[STEP[13]]"
        cdef object generation "slots[STEP[14]]", resumed "slots[STEP[15]]"

    ctypedef class quorate.app.core.records.runs.RunRecord [object RunRecordRecord, check_size ignore]:
        cdef object incarnation "slots[RUN[0]]", is_waiting "slots[RUN[1]]", ended "slots[RUN[2]]"
        cdef object version "slots[RUN[3]]", started "slots[RUN[4]]", headers "slots[RUN[5]]", patches "slots[RUN[6]]"
        cdef object patch_marks "slots[RUN[7]]", parents "slots[RUN[8]]", timer "slots[RUN[9]]"
        cdef object admitted "slots[RUN[10]]", has_results "slots[RUN[11]]"


find_slots(JournalEntry, STEP, (
    "kind", "name", "started", "line", "digest", "arguments", "is_compensation", "position", "ended", "value", "error",
    "attempts", "until", "shape", "generation", "resumed",
))
find_slots(RunRecord, RUN, (
    "incarnation", "is_waiting", "ended", "version", "started", "headers", "patches", "patch_marks", "parents", "timer",
    "admitted", "has_results",
))
