# Looks up the offsets of the fields of JournalEntry and RunRecord. The order must match their indexes in ../_core.pxd.

find_slots(JournalEntry, ENTRY_AT, (
    "kind", "name", "started", "line", "digest", "arguments", "is_compensation", "position", "ended", "value", "error",
    "attempts", "until", "shape", "generation", "resumed", "shares_commit", "failures", "epoch", "is_alone", "level",
    "rounds", "runner",
))
find_slots(RunRecord, RECORD_AT, (
    "incarnation", "is_waiting", "ended", "version", "started", "headers", "patches", "patch_marks", "parents", "timer",
    "admitted", "has_results", "cancel", "deadline", "generation", "has_ignored_cancel", "limit", "is_queued", "begins",
    "status",
))
