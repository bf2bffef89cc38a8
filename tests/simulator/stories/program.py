"""Turns a story's workflows into Python source, which workers and the reference model (``model.py``) execute.

Every generated step gets two arguments. ``at`` labels the current loop iteration or ``q.map`` item, so the step's name
and ``at`` together identify one call. ``last`` is the latest result that the calling asyncio task has received, so a
wrong result is visible in the arguments of later steps. All versions of a program have the same line numbers.
"""

import itertools
import linecache

MODULE = "story"
FILE = "story.py"
RETENTIONS = ("retention", "failed_retention", "min_retention")
SHARED_ID = "daily"
"""The id of a child run that several parents and outside callers may all start, always with ``SHARED_INPUT``."""
SHARED_INPUT = "[daily.0]"
QUEUED_TASKS = ("T", "U")
"""The tasks that belong to a declared queue. They are not the children of any workflow."""
_CAUGHT_ERRORS = {"failures": "(Declined, q.StepFailed, q.WaitTimeout)", "cancel": "q.Canceled", "all": "Exception"}
_DECORATOR_OPTIONS = ("timeout", "concurrency", "on_exhausted", "keep_late")
_BODY_OPTIONS = ("seconds", "plan", "emits", "acquires", "calls", "padding", "is_stubborn", "is_selective")
_BOUNDS = {"concurrency", "per_group"}
"""The options of a limit, besides ``rate``, that restrict its permits."""
_START_OPTIONS = ("group", "priority", "after", "deadline")
_LOOSE_PARAMETERS = "tags: list[str] = None, pause: int = 0.5, mark: int = ..."


def _keywords(options, names):
    """Return source text such as ``", seconds=1"`` for each of ``names`` that is in ``options``."""
    return "".join(f", {name}={options[name]!r}" for name in names if name in options)


def _order_argument(options):
    return ", order=Order(token=last[:50])" if options.get("takes_order") else ""


class Program:
    """The source code of a story.

    ``steps`` maps each step's name to its options. ``patches`` maps the name in each ``self.patched()`` call to the
    program version that adds the call.
    """

    def __init__(self, story):
        self.story = story
        self.steps, self.patches = {}, {}
        self._family = [name for name in story.workflows if name not in QUEUED_TASKS]
        self.task = next((name for name in self._family if story.workflows[name].kind == "task"), None)
        """The name of the story's ``@app.task``, or None. ``steps`` lists the task's body as a step of this name."""
        self.transactional = set()
        """The names of the steps that have ``transaction=``."""
        self.finally_steps_after_bugs = set()
        """The steps in each ``finally`` block whose ``try`` block raises ``Bug`` until a later version fixes that."""
        self._lines = []
        """For each line: its text, the versions that have it, its replacement in other versions, and a comment."""
        self._numbers = itertools.count(1)
        self._compiled_versions = {}
        self._write_module()

    def source(self, version=None):
        """Return the source of one version. By default, merge all versions, with a comment on each line that varies."""
        if version is None:
            return "\n".join(f"{line}  # {note}" if note else line for line, _, _, note in self._lines) + "\n"
        return "\n".join(line if version in versions else other for line, versions, other, _ in self._lines) + "\n"

    def execute(self, version, names):
        """Execute a version of the program with ``names`` as globals, and return the resulting globals."""
        if version not in self._compiled_versions:
            self._compiled_versions[version] = compile(self.source(version), FILE, "exec")
            linecache.cache[FILE] = 0, None, self.source().splitlines(keepends=True), FILE
        names = names | {"__name__": MODULE}
        exec(self._compiled_versions[version], names)
        return names

    def _add(self, depth, line, *, since=1, until=99, other=""):
        """Add a line to the program versions in ``range(since, until)``. The other versions get ``other`` instead."""
        note = f"since version {since}" if since > 1 else f"before version {until}" if until < 99 else ""
        indent = "    " * depth
        self._lines.append((indent + line if line else "", range(since, until), other and indent + other, note))

    # Declarations

    def _write_module(self):
        story = self.story
        for name in ("pool", "gate"):
            if (bounds := getattr(story, name)) is not None:
                self._write_limit(name, bounds)
        for name in () if story.queues is None else ("jobs", "other"):
            self._add(0, f"{name} = app.queue({name!r}, concurrency={story.queues.get('concurrency', 1)})")
        self._add(0, "")
        for line in ["class Order(BaseModel):"] if story.uses_pydantic else ["@dataclass", "class Order:"]:
            self._add(0, line)
        self._add(1, "token: str")
        self._add(1, "round: int = 0")
        if story.uses_pydantic:
            self._add(1, "stamp: str = Field(default_factory=random_text)")
        self._add(1, "legacy: str = ''", until=3)
        self._add(1, "note: str = ''", since=2)
        if story.accounts is not None:
            self._add(0, "")
            self._add(0, f"Account = declare_accounts(app, Order{_keywords(story.accounts, story.accounts)})")
        for name, workflow in reversed(story.workflows.items()):
            (self._write_task if workflow.kind == "task" else self._write_workflow)(name, workflow)

    def _write_limit(self, name, bounds):
        rate_argument = ""
        if "rate" in bounds:
            rate_argument = ", rate=rate"
            line = "rate = q.Rate({}, per={})".format(*bounds["rate"])
            self._add(
                0, line, since=bounds.get("rate_since", 1) if len(_BOUNDS & bounds.keys()) else 1, other="rate = None"
            )
        line = f"{name} = app.limit({name!r}{_keywords(bounds, sorted(_BOUNDS))}{rate_argument})"
        self._add(0, line, since=bounds.get("since", 1), until=bounds.get("until", 99), other=f"{name} = None")

    def _write_workflow(self, name, workflow):
        options, kinds = workflow.options, {node.kind for node in workflow.walk()}
        keywords = ", limit=gate" if options.get("limit") and self.story.gate is not None else ""
        keywords += f", name=enum_member({name!r})" * bool(options.get("has_enum_name"))
        self._workflow_name, self._step_names = name, []
        self._add(0, "")
        self._add(0, f"@app.workflow(slots={options.get('slots', 1)}{_keywords(options, RETENTIONS)}{keywords})")
        self._add(0, f"class {name}(q.Workflow[Order, str]):")
        self._add(1, "go = q.Signal(str)")
        self._add(1, "stop = q.Signal(str)")
        self._add(1, "extra = q.Signal(str)", since=2)
        if "emit" in kinds or any("emits" in node.options for node in workflow.walk()):
            self._add(1, "progress = q.Output(str)")
        self._add(0, "")
        if options.get("is_decorated"):
            self._add(1, "@traced")
        self._add(1, "async def run(self, order: Order) -> str:")
        self._add(2, f"with watch(self{_keywords(options, ['sets_tenant', 'cancels_itself'])}):")
        self._add(3, "at, last = str(order.round), order.token")
        if "locked" in kinds:
            self._add(3, "lock = asyncio.Lock()")
        self._write_block(3, workflow.blocks[0])
        self._add(3, "return order.token + last")
        for step in self._step_names:
            self._write_method(step, self.steps[step])

    def _write_task(self, name, task):
        options = self.steps[name] = next((node.options for node in task.blocks[0]), {})
        keywords, connection, body_options = self._step_source_parts(name, options)
        if has_queue := name in QUEUED_TASKS and self.story.queues is not None:
            keywords += f", queue={task.options.get('queue', 'jobs')}"
        self._add(0, "")
        self._add(0, f"@app.task({(_keywords(task.options, RETENTIONS) + keywords)[2:]})")
        self._add_header(0, name, f"{connection}order: Order")
        self._add(1, f"return await work(None, {name!r}, '0', order.token{body_options})")
        if has_queue and "threads" in self.story.queues:
            self._add(0, f"count_as_thread({name})")

    def _write_method(self, name, options):
        keywords, connection, body_options = self._step_source_parts(name, options)
        self._add(0, "")
        self._add(1, f"@q.step({keywords[2:]})" if keywords else "@q.step")
        self._add_header(1, name, f"self, {connection}at: str, last: str = '', order: Order | None = None")
        self._add(2, f"return await work(self, {name!r}, at, last{body_options})")

    def _add_header(self, depth, name, parameters):
        """Write the ``def`` line of a task or step, and the check of its defaults."""
        if self.story.has_loose_defaults:
            self._add(depth, f"async def {name}({parameters}, {_LOOSE_PARAMETERS}) -> str:")
            self._add(depth + 1, "assert (tags, pause, mark) == (None, 0.5, ...)")
        else:
            self._add(depth, f"async def {name}({parameters}) -> str:")

    def _step_source_parts(self, name, options):
        """Return three pieces of a step's source: decorator options, connection parameter, and options for ``work``."""
        keywords = _keywords(options, _DECORATOR_OPTIONS)
        if "attempts" in options:
            on = ", on=RETRIED" if options.get("is_picky") else ""
            keywords += f", retry=q.Retry(attempts={options['attempts']}, pause=0.3, pause_max=2{on})"
        if options.get("limit") and self.story.pool is not None:
            keywords += ", limit=pool"
        body_options = _keywords(options, (*_BODY_OPTIONS, "is_picky", "emits_late", "asks"))
        if options.get("starts") and self.task:
            body_options += f", starts=[{self.task}] * {options['starts']}"
        if not options.get("transaction") or self.story.outbox is None:
            return keywords, "", body_options
        self.transactional.add(name)
        return f"{keywords}, transaction=shop, isolation='read committed'", "sql, ", f"{body_options}, sql=sql"

    # Statements

    def _write_block(self, depth, block):
        lines_before = len(self._lines)
        for node in block:
            getattr(self, f"_write_{node.kind}")(depth, f"{next(self._numbers)}", node.options, *node.blocks)
        if len(self._lines) == lines_before:
            self._add(depth, "pass")

    def _define_step(self, number, options):
        self._step_names.append(f"s{number}")
        self.steps[f"s{number}"] = options
        return f"self.s{number}"

    def _define_branches(self, depth, number, blocks):
        """Write a nested async function for each block, and return the source of a call of each function."""
        names = [f"branch{number}{letter}" for letter in "abcdef"[: len(blocks)]]
        for name, block in zip(names, blocks, strict=True):
            self._add(depth, f"async def {name}(at, last=last):")
            self._write_block(depth + 1, block)
            self._add(depth + 1, "return last")
        return [f"{name}(at)" for name in names]

    def _account_call_source(self, number, options):
        """Return two pieces of source for a call of the component ``Account``: the method, and the arguments.

        The first argument is a label that names the calling run and the statement.
        """
        label = f'f"{self._workflow_name}/{{self.id}} c{number} {{at}}"'
        return f"Account.at({options.get('account', 'a')!r}).add", label + _keywords(
            options, ("seconds", "plan")
        ) + _order_argument(options)

    def _child_source_parts(self, options):
        """Return the name of the child workflow, the source of its handle, and the source of its input.

        Return None in the story's last workflow, which has no child.
        """
        names = self._family
        if (name := next(iter(names[names.index(self._workflow_name) + 1 :]), None)) is None:
            return None
        if options.get("is_shared"):
            return name, f"{name}.at({SHARED_ID!r})", f"Order(token={SHARED_INPUT!r})"
        return name, f'{name}.at(f"{{self.id}}.{options.get("child", 1)}")', "Order(token=last[:50])"

    def _write_step(self, depth, number, options):
        self._add(depth, f"last = await {self._define_step(number, options)}(at, last{_order_argument(options)})")

    def _write_call(self, depth, number, options):
        if self.story.accounts is not None:
            self._add(depth, "last = await {}({})".format(*self._account_call_source(number, options)))

    def _write_read(self, depth, number, options):
        if self.story.accounts is not None:
            self._add(depth, f"last += await Account.at({options.get('account', 'a')!r}).newest()")

    def _write_sleep(self, depth, number, options):
        self._add(depth, f"await {'asyncio' if options.get('is_timer') else 'self'}.sleep({options.get('seconds', 1)})")

    def _write_signal(self, depth, number, options):
        timeout = _keywords(options, ["timeout"])[2:]
        self._add(depth, f"last = await self.{options.get('name', 'go')}.wait({timeout})")

    def _write_child(self, depth, number, options):
        if (child := self._child_source_parts(options)) is None:
            return
        (name, handle, order), timeout = child, _keywords(options, ["timeout"])
        value = f'f"{{self.id}} g{number} {{at}} {{last}}"'
        line_by_method = {
            "execute": f"last = await {handle}.execute({order}{timeout}{_keywords(options, _START_OPTIONS)})",
            "start": f"await {handle}.start({order}{_keywords(options, _START_OPTIONS)})",
            "result": f"last = await {handle}.result({timeout[2:]})",
            "signal": f"await {handle}.signal({name}.{options.get('name', 'go')}, {value})",
            "cancel": f"await {handle}.cancel()",
            "status": f"await {handle}.status()",
        }
        if name == self.task:
            line_by_method |= self._lines_for_task_child(number, options, handle, order)
        self._add(depth, line_by_method[options.get("how", "execute")])

    def _lines_for_task_child(self, number, options, handle, order):
        """Return the source lines for "execute", "start" and "signal" if the child is an ``@app.task``.

        A task takes its start options in ``at()``. It has no signals, so "signal" becomes a sleep of 0 seconds.
        """
        start_options = _keywords(options, _START_OPTIONS)
        handle = f"{handle[:-1]}{start_options})"
        if options.get("is_unnamed"):
            handle = f"{self.task}.at({start_options[2:]})" if start_options else self.task
            order = f'Order(token=f"{self._workflow_name}/{{self.id}} starts t{number} {{at}};")'
        return {
            "execute": f"last = await {handle}.execute({order})",
            "start": f"await {handle}.start({order})",
            "signal": "await self.sleep(0)",
        }

    def _write_undo(self, depth, number, options):
        how = options.get("how", "step")
        if how == "step":
            step = self._define_step(number, options | {"how": "step"})
            self._add(depth, f"self.on_failure({step}, at, last)")
        elif how == "call" and self.story.accounts is not None:
            self._add(depth, "self.on_failure({}, {})".format(*self._account_call_source(number, options)))
        elif how == "cancel" and (child := self._child_source_parts(options)):
            self._add(depth, f"self.on_failure({child[1]}.cancel)")

    def _write_emit(self, depth, number, options):
        self._add(depth, f'await self.progress.emit(f"e{number} {{at}} {{last}}")')

    def _write_log(self, depth, number, options):
        self._add(depth, f"log.info('l{number} %s %s', at, last)")

    def _write_leave(self, depth, number, options):
        self._add(depth, "await self.leave_limit()")

    def _write_now(self, depth, number, options):
        self._add(depth, "last += f'{q.now():%M:%S.%f} {Decimal(1) / 3}'")

    def _write_decline(self, depth, number, options):
        self._add(depth, "raise Declined(last)")

    def _write_bug(self, depth, number, options):
        self._add(depth, "raise Bug()", until=options.get("until", 99), other="pass")

    def _write_restart(self, depth, number, options):
        self._add(depth, f"if order.round < {options.get('rounds', 1)}:")
        self._add(depth + 1, "self.restart(Order(token=order.token, round=order.round + 1))")

    def _write_rounds(self, depth, number, options, first_round, later_rounds):
        self._add(depth, "if order.round == 0:")
        self._write_block(depth + 1, first_round)
        self._add(depth, "else:")
        self._write_block(depth + 1, later_rounds)

    def _write_repeat(self, depth, number, options, block):
        self._add(depth, f"for at in each(at, {options.get('count', 2)}):")
        self._write_block(depth + 1, block)

    def _write_patch(self, depth, number, options, new_block, old_block):
        since = self.patches[f"p{number}"] = options.get("since", 2)
        condition = f"self.patched('p{number}')"
        if options.get("is_behind_flag"):  # the older code contains the patched() call, but never executes it
            self._add(depth, f"if bool(1) and {condition}:", since=since, other=f"if bool(0) and {condition}:")
        else:
            self._add(depth, f"if {condition}:", since=since, other="if False:")
        self._write_block(depth + 1, new_block)
        if old_block:
            self._add(depth, "else:")
            self._write_block(depth + 1, old_block)

    def _write_try(self, depth, number, options, block, handler):
        self._add(depth, "try:")
        self._write_block(depth + 1, block)
        self._add(depth, f"except {_CAUGHT_ERRORS[options.get('catches', 'failures')]}:")
        self._write_block(depth + 1, handler)
        if options.get("raises"):
            self._add(depth + 1, "raise")

    def _write_finally(self, depth, number, options, block, clean_up):
        self._add(depth, "try:")
        self._write_block(depth + 1, block)
        self._add(depth, "finally:")
        earlier_steps = set(self.steps)
        self._write_block(depth + 1, clean_up)
        if any(node.kind == "bug" and "until" in node.options for outer in block for node in outer.walk()):
            self.finally_steps_after_bugs |= self.steps.keys() - earlier_steps

    def _write_locked(self, depth, number, options, block):
        self._add(depth, "async with lock:")
        self._write_block(depth + 1, block)

    def _write_timeout(self, depth, number, options, block):
        self._add(depth, "with suppress(TimeoutError):")
        self._add(depth + 1, f"async with asyncio.timeout({options.get('seconds', 1)}):")
        self._write_block(depth + 2, block)

    def _write_wait_for(self, depth, number, options, block):
        (branch,) = self._define_branches(depth, number, [block])
        self._add(depth, "with suppress(asyncio.TimeoutError):")
        self._add(depth + 1, f"last = await asyncio.wait_for({branch}, {options.get('seconds', 1)})")

    def _write_gather(self, depth, number, options, *blocks):
        branches = ", ".join(self._define_branches(depth, number, blocks))
        gather = f"await asyncio.gather({branches}{_keywords(options, ['return_exceptions'])})"
        self._add(depth, f"last = join({gather}{_keywords(options, ['reraises'])})")

    def _write_group(self, depth, number, options, *blocks):
        branches = self._define_branches(depth, number, blocks)
        self._add(depth, "async with asyncio.TaskGroup() as group:")
        for branch in branches:
            self._add(depth + 1, f"group.create_task({branch})")

    def _write_race(self, depth, number, options, *blocks):
        self._add(depth, f"last = await race({', '.join(self._define_branches(depth, number, blocks))})")

    def _write_background(self, depth, number, options, block):
        self._add(depth, f"asyncio.create_task({self._define_branches(depth, number, [block])[0]})")

    def _write_map(self, depth, number, options, block):
        if [node.kind for node in block] == ["step"]:
            function = self._define_step(number, block[0].options)
        else:
            function = self._define_branches(depth, number, [block])[0].removesuffix("(at)")
        count = options.get("count", 2)
        window = f"window={options.get('window', count)}{_keywords(options, ['return_exceptions'])}"
        results = f"await q.map({function}, each(at, {count}), {window})"
        self._add(depth, f"last = join({results}{_keywords(options, ['reraises'])})")
