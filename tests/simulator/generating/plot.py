"""Generates random requests and faults for a test case. ``callers.py`` and ``faults.py`` carry them out."""

from simulator.generating.features import LONG_SECONDS
from simulator.playing.faults import FATES
from simulator.stories.story import Event

REQUEST_CUES = ("commit", "landed", "read", "attempt", "attempt ends", "returns", "stuck", "failed", "queued")
"""The moments for which a generated request may wait; see ``spelling.CUES``."""


class Plot:
    """Generates the requests and faults of a test case that lasts ``seconds``. ``runs`` lists the runs to target."""

    def __init__(self, features, seconds):
        self._features, self.seconds, self.runs = features, seconds, []

    def random_time(self):
        return round(self.seconds * 0.8 * self._features.rng.random() ** 1.5, 2)

    def cue(self, *cues, chance=0.6):
        """With the probability ``chance``, return options that make an event wait for one of the moments in ``cues``.

        Otherwise return an empty dict. ``spelling.CUES`` explains the moments.
        """
        features = self._features
        if not features.happens(chance):
            return {}
        cue = features.one_of(*cues)
        is_frequent = cue in ("commit", "landed")
        skip = features.maybe(0.7, skip=[1, 1, 2, 3, 5]) if is_frequent else features.maybe(0.2, skip=[1])
        return {"cue": cue} | skip | features.maybe(0.4, delay=[0.004, 0.1, 0.7])

    def deployments(self):
        """Return random events that deploy newer versions of the program, and possibly a rollback to version 1."""
        features, events, at = self._features, [], 0.0
        for version in features.one_of([2], [2], [2, 3], [3]):
            at += round(features.rng.random() ** 2 * self.seconds / 3, 2)
            events.append(Event(at, "deploy", version=version, **features.maybe(0.3, gap=[0.1, 2.0], is_canary=[True])))
        if features.has("rollbacks"):
            events.append(Event(round(at + features.between(0.5, 3), 2), "deploy", version=1))
        return events

    # Requests

    def start(self, at, run, **cue):
        """Return an event that starts ``run``: by ``start()``, by ``execute()``, or by a message from a component."""
        features = self._features
        options = features.maybe(0.2, via=[0, 1]) | features.maybe(0.6, input=[1, 1, 1, 2])
        options |= features.start_options() | cue
        if features.has("accounts", 0.2):
            options = {name: options[name] for name in options if name not in ("via", "input")}
            return Event(at, "send", run=run, **options)
        if features.happens(0.5):
            return Event(at, "execute", run=run, **options, **features.maybe(0.2, timeout=[0.5, 3.0]))
        return Event(at, "start", run=run, **options)

    def resume_events(self, run, from_steps=(None, None, 1, 2, 3)):
        """Return events that resume ``run`` when it fails or gets stuck, up to three times for each of the two."""
        features, events = self._features, []
        for cue in ("failed", "stuck"):
            for skip in range(features.one_of(1, 2, 3)):
                options = {"from_step": features.one_of(*from_steps), "skip": skip}
                options |= features.maybe(0.6, delay=[0.3, 1.5, 3.0])
                events.append(Event(0.0, "resume", run=run, cue=cue, **{k: v for k, v in options.items() if v}))
        return events

    def requests(self, kind, run):
        """Return the events for one request, sometimes with a fault for the next commit of its run or key."""
        features = self._features
        if kind in ("resume", "repair") and features.happens(0.7):
            return self.resume_events(run) if kind == "repair" else self.resume_events(run, [None])
        event = self._request(kind, run)
        if "spoil" not in features.faults or "cue" in event.options or not features.happens(0.2):
            return [event]
        subject = f"limit:{event.options['limit']}/" if "limit" in event.options else event.options.get("run")
        return [event, self.commit_fault(event.at, subject or "Account/")]

    def _request(self, kind, run):
        features, maybe, one_of = self._features, self._features.maybe, self._features.one_of
        cue_options = self.cue(*REQUEST_CUES)
        at = 0.0 if cue_options and features.happens(0.6) else self.random_time()
        if kind in ("resume", "repair"):
            position = {"from_step": one_of(1, 1, 2, 2, 3, 4)} if kind == "repair" else {}
            return Event(at, "resume", run=run, **position, **cue_options)
        if kind == "start":
            return self.start(at, run, **self.cue("erased", "erased", "completed", "commit", chance=0.5))
        if kind == "call":
            return self._account_call(self.random_time())
        if kind == "pause_limit":
            limit = one_of(*sorted(features.options & {"pool", "gate"}))
            if features.happens(0.15):
                return Event(self.random_time(), "resume_limit", limit=limit)
            return Event(at, kind, limit=limit, seconds=one_of(2.0, 8.0, 8.0, LONG_SECONDS))
        if kind == "erase":
            other_keys = ["Account/a", "Account/b"] * features.has("accounts") + ["limit:gate/"] * features.has("gate")
            return Event(self.random_time(), kind, run=one_of(run, *other_keys))
        event_factories = {
            "signal": lambda: Event(at, kind, run=run, **maybe(0.35, key=[1], via=[0], name=["stop"]), **cue_options),
            "look_at_limit": lambda: Event(0.0, kind, limit="pool", cue="stuck", delay=one_of(2.0, 3.5)),
            "drop_for_limits": lambda: Event(at, kind, cue=one_of("queued", "completed")),
            "send": lambda: Event(at, kind, run=run, how=one_of("signal", "signal", "cancel"), **cue_options),
            "result": lambda: Event(at, kind, run=run, **maybe(0.3, timeout=[0.5, 3.0], via=[0])),
            "read": lambda: Event(at, kind, run=run, **maybe(0.3, after=[0, 1], pace=[0.5])),
            "list_runs": lambda: Event(at, kind, workflow="A", **maybe(0.5, status=["running"], group=["x"])),
            "look": lambda: Event(at, one_of("look", "follow"), account=one_of("a", "b")),
            "settle": lambda: Event(self.random_time(), kind, how=one_of("retry", "retry", "drop")),
        }
        return event_factories.get(kind, lambda: Event(at, kind, run=run, **cue_options))()

    def _account_call(self, at):
        features, one_of = self._features, self._features.one_of
        account = one_of("a", "a", "b", "b", "Bank", "Branch")
        behaviors = one_of((), (), ("fail",), ("fail",) * 3, ("decline",), *[("crash",)] * features.has("crashes"))
        # Inject no failures into calls of the daemon Branch. If a message from Branch failed too often, only the worker
        # that runs Branch could drop that message.
        behaviors *= account != "Branch"
        arguments_by_method = {
            "add": (one_of(0.0, 0.3), behaviors),
            "add_plainly": (one_of(0.0, 1.0),),
            "add_later": (0.3,),
            "announce": (),
            "nest": ("c",),
            "forward": (one_of("a", "b"), one_of(1, 3), behaviors),
            "hold": (0.5, one_of(None, "x"), one_of(None, 1.0)),
            "set_reminder": (float(features.duration()), features.happens(0.3)),
            "forget_reminders": (),
            "edit_map": (one_of("put", "put", "delete", "clear"), one_of("x", "y")),
            "close": (features.happens(0.7),),
        }
        method = one_of(*arguments_by_method, "add", "forward", "forward", "set_reminder")
        options = features.maybe(0.2, via=[0, 1]) | (features.maybe(0.4, key=[1, 2]) if method == "add" else {})
        return Event(at, "call", account=account, method=method, arguments=arguments_by_method[method], **options)

    # Faults

    def commit_fault(self, at, subject, **options):
        """Return an event that injects a random fault into a commit of the run or key ``subject``."""
        one_of = self._features.one_of
        options |= {"fate": one_of(*FATES, "unanswered"), "seconds": one_of(0.0, 0.3, 1.0, 1.0, 7.0)}
        return Event(at, "spoil", cue="commit", of=subject, **options)

    def fault(self, kind):
        """Return an event with random options for ``kind``, which names a method of ``Faults``."""
        features, maybe, at = self._features, self._features.maybe, self.random_time()
        subjects = [*features.rng.sample(self.runs, 3), *(run[:2] for run in features.rng.sample(self.runs, 3) * 2)]
        subjects += [f"limit:{name}/" for name in ("pool", "gate") if features.has(name)] * 2
        subject = features.one_of(*subjects, *["Account/"] * 3 * features.has("accounts"))
        if kind == "pass_hours":
            return Event(at, kind)
        if kind == "spoil":
            return self.commit_fault(at * features.happens(0.4), subject, **maybe(0.8, skip=[1, 1, 2, 3, 4, 6]))
        if cue := self.cue("commit", "commit", "landed", "read", "attempt", "attempt ends", "returns", "call"):
            cue["of"] = "Account/" if cue["cue"] == "call" else subject
        needs_no_worker = kind in ("join", "fill_store", "fail_reads", "take_store_down")
        options = (
            {}
            if cue or needs_no_worker
            else {"worker": features.one_of(0, 1, 2, *["stopping"] * (kind not in ("stop", "drain")))}
        )
        options |= {
            "stop": lambda: maybe(0.5, down=[1.0, 5.0]),
            "kill": lambda: maybe(0.4, down=[0.1, 5.0], is_noticed=[False]),
            "jump": lambda: {"seconds": features.one_of(-20.0, -2.0, 2.0, 20.0)},
            "lag": lambda: maybe(0.5, most=[0.1, 2.0]),
            "join": dict,
            "reset": dict,
            "end_session": dict,
        }.get(kind, lambda: {"seconds": features.one_of(0.3, 2.0, 4.7, 7.0)})()
        return Event(at * (not cue or features.happens(0.5)), kind, **options, **cue)
