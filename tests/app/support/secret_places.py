"""Sorts all commands by what they may show of an app's values. ``secret_story.py`` runs those that have arguments."""

TARGET = "app.support.apps.secret_app:app"

READING_COMMANDS = {
    "app find": ["vault Safe everything"],
    "app jobs": [TARGET],
    "app keys": ["vault Safe"],
    "app limits": ["vault"],
    "app messages": ["vault"],
    "app queues": ["vault", "vault default"],
    "app reminders": ["vault"],
    "app runs check": [TARGET],
    "app runs failures": ["vault"],
    "app runs list": ["vault in_thread", "vault Trip", "vault --stage delayed"],
    "app runs show": [
        "vault on_loop declared", "vault in_thread enqueued", "vault in_child fail", "vault in_transaction succeed",
        "vault Trip misfit", "vault Trip bug",
    ],
    "app schedules": ["vault", "vault nightly"],
    "app slots": ["vault"],
    "app state get": [
        "vault Safe a", "vault Safe a --map=items", "vault on_loop declared", "vault on_loop delayed",
        "vault Trip bug --map=journal", "vault schedules nightly",
    ],
    "app status": ["vault"],
    "status": [""],
}  # fmt: skip
CHANGING_COMMANDS = {
    "app call": [f"{TARGET} Safe a forward"],
    "app schedules": [f"{TARGET} nightly --trigger"],
    "app runs signal": ["vault Trip waiting go"],
    "app runs resume": ["vault Trip fail", "vault Trip bug --from-step=1 --yes", "vault on_loop --status=failed --yes"],
    "app runs cancel": ["vault Trip --status=open --yes"],
    "app runs end": ["vault Trip misfit --yes"],
    "app runs erase": ["vault on_loop --status=completed --yes"],
    "app state set": ["vault Safe a 1 --if-value=2"],
    "app state delete": ["vault Safe a --if-value=2"],
    "app erase": ["vault Safe a --yes"],
}
REVEALING_COMMANDS = ["app export", "app runs journal", "get", "range", "snapshot save", "watch"]
"""These exist to copy what is stored, and the manual says so."""
OTHER_COMMANDS = [
    "app adopt", "app cordon", "app drain", "app import", "app migrate", "app move",
    "app remove", "app replace-certificate", "app run", "app schema",
    "bench", "check", "console", "delete", "elect",
    "limits", "lock", "members", "partitions", "put", "recover", "ring", "secret", "serve", "services", "sim",
    "snapshot restore", "torture", "transfer", "up",
]  # fmt: skip
"""These commands and groups print no value of an app, except through the log and the pages."""
