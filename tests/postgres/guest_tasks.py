"""The app of guest_app.py, which must not import Quorate at once."""

import quorate.app as q

app = q.App("guest")
shop = app.database("shop")


@app.task(process=True)
def double(value: int) -> int:
    return 2 * value
