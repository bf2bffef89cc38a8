# The fields of the msgspec structs that every call touches, read in place. Looking each one up by its name would be a
# fifth of a call's cost.
#
# A struct keeps its fields in slots. Each table below is filled at import with the position of each field's slot, in
# the order in which the struct declares its fields. So a struct may gain fields at its end without a change here.

cdef extern from *:
    """
    #include <structmember.h>
    typedef Record AddressRecord, CallRecord, CallIdRecord, ClaimRecord, CommitRecord, EntryRecord, HeadRecord;
    typedef Record ExtraRecord, ReceiptRecord, ReplyRecord, ResultRecord, StoredMessageRecord;
    static uint8_t ADDRESS[32], CALL[32], CALL_ID[32], CLAIM[32], COMMIT[32], ENTRY[32], HEAD[32], REPLY[32], RESULT[32];
    static uint8_t EXTRA[32], MESSAGE[32], RECEIPT[32];
    #define slots_of(record) (((Record *)(record))->slots)
    #define slot_position(member) ((((PyMemberDescrObject *)(member))->d_member->offset - sizeof(Record)) / sizeof(void *))
    """
    uint8_t[32] ADDRESS, CALL, CALL_ID, CLAIM, COMMIT, ENTRY, EXTRA, HEAD, MESSAGE, RECEIPT, REPLY, RESULT
    uint8_t slot_position(object member)
    PyObject **slots_of(object record)
    object PyType_GenericAlloc(PyTypeObject *cls, Py_ssize_t items)

    ctypedef class quorate.app.core.records.rows.Address [object AddressRecord, check_size ignore]:
        cdef object component "slots[ADDRESS[0]]", slot "slots[ADDRESS[1]]", key "slots[ADDRESS[2]]"

    ctypedef class quorate.app.core.records.wire.Call [object CallRecord, check_size ignore]:
        cdef object id "slots[CALL[0]]", method "slots[CALL[1]]", key "slots[CALL[2]]", slot "slots[CALL[3]]"
        cdef object epoch "slots[CALL[4]]", seconds "slots[CALL[5]]", arguments "slots[CALL[6]]", chain "slots[CALL[7]]"
        cdef object idempotency_key "slots[CALL[8]]", extra "slots[CALL[9]]", sent_at "slots[CALL[10]]"
        cdef object lowest_of_key "slots[CALL[11]]", signature "slots[CALL[12]]"

    ctypedef class quorate.app.core.records.call_id.CallId [object CallIdRecord, check_size ignore]:
        cdef object caller "slots[CALL_ID[0]]", number "slots[CALL_ID[1]]", lowest "slots[CALL_ID[2]]"
        cdef object expires "slots[CALL_ID[3]]", digest "slots[CALL_ID[4]]", counts "slots[CALL_ID[5]]"
        cdef object still_open "slots[CALL_ID[6]]", lowest_of_key "slots[CALL_ID[7]]"
        cdef object is_for_message "slots[CALL_ID[8]]", request_digest "slots[CALL_ID[9]]"
        cdef object shape "slots[CALL_ID[10]]", origin "slots[CALL_ID[15]]", role "slots[CALL_ID[16]]"

    ctypedef class quorate.app.core.records.slots.Claim [object ClaimRecord, check_size ignore]:
        cdef object worker "slots[CLAIM[0]]", session "slots[CLAIM[1]]", epoch "slots[CLAIM[2]]"

    ctypedef class quorate.app.core.records.rows.Commit [object CommitRecord, check_size ignore]:
        cdef object address "slots[COMMIT[0]]", epoch "slots[COMMIT[1]]", version "slots[COMMIT[2]]"
        cdef object head "slots[COMMIT[3]]", entries "slots[COMMIT[4]]", is_deletion "slots[COMMIT[5]]"

    ctypedef class quorate.app.core.records.rows.Entry [object EntryRecord, check_size ignore]:
        cdef object kind "slots[ENTRY[0]]", name "slots[ENTRY[1]]", value "slots[ENTRY[2]]", due "slots[ENTRY[3]]"

    ctypedef class quorate.app.core.records.wire.Extra [object ExtraRecord, check_size ignore]:
        cdef object headers "slots[EXTRA[0]]", retention "slots[EXTRA[1]]", digest "slots[EXTRA[2]]"
        cdef object message "slots[EXTRA[3]]", skip "slots[EXTRA[4]]", after "slots[EXTRA[5]]"
        cdef object inherited "slots[EXTRA[6]]", still_open "slots[EXTRA[7]]", is_for_message "slots[EXTRA[8]]"
        cdef object request_digest "slots[EXTRA[9]]", sender "slots[EXTRA[10]]", shape "slots[EXTRA[11]]"
        cdef object origin "slots[EXTRA[12]]"

    ctypedef class quorate.app.core.records.head.Head [object HeadRecord, check_size ignore]:
        cdef object schema "slots[HEAD[0]]", value "slots[HEAD[1]]", results "slots[HEAD[2]]"
        cdef object has_sweep "slots[HEAD[3]]", has_bundle "slots[HEAD[4]]", spilled_until "slots[HEAD[5]]"
        cdef object generations "slots[HEAD[6]]", sent "slots[HEAD[7]]", unsent "slots[HEAD[8]]"
        cdef object incarnation "slots[HEAD[9]]", is_erasing "slots[HEAD[10]]", series "slots[HEAD[11]]"
        cdef object written_by "slots[HEAD[12]]", indexed "slots[HEAD[13]]", journal "slots[HEAD[14]]"
        cdef object holding "slots[HEAD[15]]"

    ctypedef class quorate.app.core.records.messages.Receipt [object ReceiptRecord, check_size ignore]:
        cdef object sequence "slots[RECEIPT[0]]", is_skipped "slots[RECEIPT[1]]", epoch "slots[RECEIPT[2]]"
        cdef object suspect "slots[RECEIPT[3]]", sender "slots[RECEIPT[4]]"

    ctypedef class quorate.app.core.records.wire.Reply [object ReplyRecord, check_size ignore]:
        cdef object id "slots[REPLY[0]]", value "slots[REPLY[1]]", is_open "slots[REPLY[2]]"

    ctypedef class quorate.app.core.records.head.Result [object ResultRecord, check_size ignore]:
        cdef object caller "slots[RESULT[0]]", number "slots[RESULT[1]]", expires "slots[RESULT[2]]"
        cdef object value "slots[RESULT[3]]", lowest "slots[RESULT[4]]", digest "slots[RESULT[5]]"
        cdef object request_digest "slots[RESULT[6]]", incarnation "slots[RESULT[7]]"
        cdef object shape "slots[RESULT[8]]"

    ctypedef class quorate.app.core.records.messages.StoredMessage [object StoredMessageRecord, check_size ignore]:
        cdef object id "slots[MESSAGE[0]]", component "slots[MESSAGE[1]]", key "slots[MESSAGE[2]]"
        cdef object place "slots[MESSAGE[3]]", method "slots[MESSAGE[4]]", arguments "slots[MESSAGE[5]]"
        cdef object sent_at "slots[MESSAGE[6]]", headers "slots[MESSAGE[7]]", failures "slots[MESSAGE[8]]"
        cdef object error "slots[MESSAGE[9]]", is_overtaken "slots[MESSAGE[10]]", signature "slots[MESSAGE[11]]"


cdef find_slots(object cls, uint8_t *positions, tuple names=()):
    for index, name in enumerate(names or cls.__struct_fields__[:32]):
        member = getattr(cls, name)
        if type(member) is not types.MemberDescriptorType:
            raise ImportError(f"msgspec {msgspec.__version__} does not keep fields in slots: install an earlier version")
        positions[index] = slot_position(member)


find_slots(Address, ADDRESS)
find_slots(Call, CALL)
find_slots(CallId, CALL_ID)
find_slots(Claim, CLAIM)
find_slots(Commit, COMMIT)
find_slots(Entry, ENTRY)
find_slots(Extra, EXTRA)
find_slots(Head, HEAD)
find_slots(Receipt, RECEIPT)
find_slots(Reply, REPLY)
find_slots(Result, RESULT)
find_slots(StoredMessage, MESSAGE)

cdef dict HEAD_POSITIONS = {name: HEAD[index] for index, name in enumerate(Head.__struct_fields__)}


cdef Head with_fields(Head head, dict fields):
    """Return ``msgspec.structs.replace(head, **fields)``, which would search for each name."""
    cdef Head copy = <Head>PyType_GenericAlloc(<PyTypeObject *>Head, 0)
    cdef PyObject **slots = slots_of(copy)
    cdef Py_ssize_t at
    for name, value in fields.items():
        at = HEAD_POSITIONS[name]
        untrack_field(value)
        Py_INCREF(value)
        slots[at] = <PyObject *>value
    for at in range(len(HEAD_POSITIONS)):
        if slots[HEAD[at]] is NULL:
            slots[HEAD[at]] = slots_of(head)[HEAD[at]]
            Py_INCREF(<object>slots[HEAD[at]])
    return copy
