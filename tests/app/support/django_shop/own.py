"""An app that knows nothing of Django."""

import quorate.app as q

app = q.App("own")


@app.task
def echo(text: str) -> str:
    return text
