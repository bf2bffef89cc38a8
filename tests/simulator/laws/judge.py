"""What all laws share: the facts of a story, and the reference model of each journal."""

from typing import NamedTuple

from simulator.model import Model


class Violation(NamedTuple):
    """``rule`` is the part of the law that is broken."""

    law: str
    rule: str
    text: str

    def __str__(self):
        return f"{self.law}: {self.rule}\n    {self.text}"


class Judge:
    def __init__(self, stage):
        self.stage, self.story, self.world, self.program = stage, stage.story, stage.world, stage.program
        self.ledger, self.witness, self.requests = stage.ledger, stage.witness, stage.requests
        self.calm_at = None
        """When the world first had nothing more to do."""
        self._models = {}

    @property
    def may_hide_effects(self):
        """Whether a commit may merge an effect with the deletion of the value, so that no row ever shows it."""
        is_closed = any(request.options.get("method") == "close" for request in self.requests)
        return is_closed and self.story.accounts is not None and self.story.accounts.get("pipeline", False)

    def chapters(self):
        return [chapter for life in self.ledger.lives for chapter in life.chapters]

    def attempts_in(self, chapter):
        """Return the attempts that workers with a session have begun during a chapter."""
        return [
            attempt
            for attempt in self.witness.attempts
            if attempt.life is chapter.life
            and chapter.since <= attempt.began < chapter.until
            and attempt.has_session(attempt.began)
        ]

    def model_of(self, chapter, version):
        key = chapter, version, len(chapter.writes)
        if key not in self._models:
            self._models[key] = Model(self.program, version, chapter)
        return self._models[key]

    def model(self, chapter):
        """Return the model of a version that fits the journal, or else that of the last worker.

        There is none during a repair, and after a deployment that is not compatible.
        """
        if chapter.record.is_repairing or self.has_changed_past(chapter):
            return None
        oldest = max((self.program.patches[name] for name in chapter.record.patches), default=1)
        versions = [version for version in self._versions(chapter) if version >= oldest] or [oldest]
        models = (self.model_of(chapter, version) for version in versions)
        fitting = (model for model in models if self.difference(model) is None)
        return next(fitting, None) or self.model_of(chapter, versions[0])

    def _versions(self, chapter):
        """Return the versions of the workers that have stored the end of a chapter, or anything of its run."""
        ends = [chapter.entries["end"].write] if "end" in chapter.entries else []
        return dict.fromkeys(write.process.version for write in (*ends, *reversed(chapter.life.writes)))

    def has_changed_past(self, chapter):
        """Return whether a deployment is not compatible.

        It fixes a bug that the program has gone on from, brings a fixed one back, or lacks a patch of the journal that
        it has to repair.
        """
        versions, former = self._versions(chapter), chapter.repair and chapter.life.chapter_at(chapter.since - 1e-9)
        oldest = min(write.process.version for write in chapter.writes)
        if former and any(self.program.patches[name] > oldest for name in former.record.patches):
            return True
        if not any(min(versions) < node.options.get("until", 0) <= max(versions) for node in self.story.nodes()):
            return False
        model = self.model_of(chapter, min(versions))
        used = [write.process.version for write in chapter.writes]
        return bool(model.bugs) and (model.bugs[0] != model.bug_at or used != sorted(used))

    def fitting_models(self):
        return [model for model in map(self.model, self.chapters()) if model and self.difference(model) is None]

    def difference(self, model):
        """Return how a journal and its attempts differ from a model, or None."""
        chapter = model.chapter
        if model.mismatch is not None:
            return model.mismatch
        asked = {(ask.name, ask.arguments[0]) for ask in model.asks if ask.kind == "step"}
        for attempt in self.attempts_in(chapter):
            if (attempt.step, attempt.at) not in asked:
                return f"the model does not ask for the {attempt}"
        end = chapter.entries.get("end")
        if chapter.has_restarted:
            ending = "restarts", model.ending and model.ending[1]
        elif end is None or self.was_cut_short(chapter):
            return None
        elif end.error is None:
            ending = "returns", end.value
        else:
            is_among = model.ending and end.error["kind"] in str(model.ending[1]).split()
            ending = "raises", model.ending[1] if is_among else end.error["kind"]
        if ending != model.ending:
            awaited = "; ".join(map(str, model.waiting)) or "nothing"
            return f"the run {' '.join(map(str, ending))}, but the model " + (
                " ".join(map(str, model.ending)) if model.ending else f"awaits {awaited}"
            )
        return None

    def was_cut_short(self, chapter):
        """Return whether a run has ended without its code: by an operator, or while it was queued."""
        end = chapter.entries.get("end")
        if end is None or end.write.status != "canceled":
            return False
        before = [write for write in chapter.life.writes if write.at < end.stored_at]
        return bool(before and before[-1].status == "queued") or any(
            request.action == "end" and request.run == chapter.life.name and request.began <= end.stored_at
            and "operator" in end.error["message"]
            for request in self.requests
        )  # fmt: skip

    def began_at(self, model, ask):
        """Return when the outcome behind which the program has begun to await something became durable."""
        chapter = model.chapter
        stored = [entry.stored_at for entry in chapter.outcomes() if entry.position == ask.position]
        return stored[0] if stored else chapter.entries["input"].stored_at

    def starts_of(self, life):
        """Return the time and the options of each start that may have created a run, by a caller or by a parent."""
        starts = [
            (one.began, one.options)
            for one in self.requests
            if one.run == life.name and getattr(one, "value", one.token) == life.input
        ]
        models = (self.model_of(chapter, version) for chapter in self.chapters() for version in self._versions(chapter))
        return starts + [
            (self.began_at(model, ask), ask.options)
            for model in (models if life.workflow != next(iter(self.story.workflows)) else ())
            for ask in model.asks
            if (ask.target, ask.name, *ask.arguments) == (life.name, "start", life.input)
        ]

    def declares(self, process, limit):
        bounds = getattr(self.story, limit)
        return bounds is not None and bounds.get("since", 1) <= process.version < bounds.get("until", 99)

    def is_declared(self, limit):
        return any(self.declares(worker, limit) for worker in self.stage.workers if not worker.is_dead)

    def is_paused(self, limit):
        """Return whether a limit may have been paused for so long that the story does not wait for that."""
        return self.is_declared(limit) and any(
            request.action == "pause_limit" and request.options["limit"] == limit
            and self.world.now < request.began + request.options.get("seconds", 0.0) - 100
            for request in self.requests
        )  # fmt: skip

    def uses_pool(self, attempt):
        return bool(self.program.steps[attempt.step].get("limit")) and self.declares(attempt.process, "pool")

    def count_unseen_failures(self, step, begin, end):
        """Return how many attempts may have failed in Quorate's statements around the code of a transactional step."""
        if step not in self.program.transactional:
            return 0
        sessions = [one for worker in self.stage.workers for one in worker.connection.sessions if one.is_of_worker]
        losses = [
            min(one.ended_at, one.lost_at) for one in sessions if not one.client.process.has_left or one.is_forced
        ]
        failures = sum(begin <= time <= end for time in (*self.stage.team_database.failures, *losses))
        return failures + (end - begin) // self.program.steps[step].get("timeout", 600)

    def has_timed_out(self, attempt, until):
        """The time limit of an attempt includes the commits that retract earlier items, and that store its own."""
        options, seconds = self.program.steps[attempt.step], min(attempt.until, until) - attempt.began
        if attempt.transaction is not None:  # the limit is that of the whole transaction
            seconds = min(attempt.transaction.left_at, attempt.process.died_at, until) - attempt.transaction.began
        if "emits" in options and "timeout" in options:
            if attempt.how == "canceled":
                return True
            seconds += 10 * self.story.commit_latency
        return seconds >= options.get("timeout", 600) - 1e-3
