"""Generates a story, which is one test case, from a seed.

::

    features.py ──▶ statements.py ──▶ the workflows ─┐
         │               idioms.py ──▶ more of both  ├──▶ Story
         └────────▶ plot.py ────────▶ the events ────┘

The events are timed requests and faults. ``idioms.py`` adds both statements and events.
"""

from simulator.generating.features import FAULTS, LONG_SECONDS, Features
from simulator.generating.idioms import IDIOMS, Draft
from simulator.generating.plot import Plot
from simulator.generating.statements import Statements
from simulator.stories.program import SHARED_ID
from simulator.stories.story import Node, Story
from simulator.subjects import (
    arrivals,
    bursts,
    chains,
    coincidences,
    defaults,
    enqueuing,
    erasures,
    executions,
    hosting,
    outbox,
    policies,
    queues,
    repetitions,
    schedules,
    stalls,
    tasks,
)

KNOBS = {
    "workflows.machine.commits.LINGER_STEPS": 1,
    "workflows.machine.commits.CHILD_LINGER_SECONDS": 0.0,
    "workflows.attempts.permits.UNLOAD_SECONDS": 0.05,
    "workflows.journal.reading.FIRST_PAGE_ROWS": 2,
    "workflows.definition.IDLE_SECONDS": 0.2,
    "core._core.SHORT_JOURNAL_BYTES_MAX": 100,
    "stores.cluster.BUSY_LOADS": 0,
    "delivery.receipts.RELEASE_SECONDS": 2.0,
}
"""Constants of ``quorate.app`` that a story may override. These low values let a small story reach rare code paths."""
LARGE_APP_KNOBS = {
    "placement.membership.DECLARATIONS_MAX": 2,
    "placement.plan.CLAIMS_MAX": 4,
    "placement.plan.TRANSACTIONS_MAX": 2,
    "delivery.scheduler.SURVEYED_SLOTS_MAX": 3,
    "indexes.builder.BUILDS_AT_ONCE": 1,
}
"""With these, a small app registers, claims and builds in several parts, as a large one does."""
IDIOM_SHARE = 0.75
"""The fraction of workflows built around a pattern of ``idioms.py``. The others have only random statements."""


def generate(seed):
    return enqueuing.replace_starts(generate_with_starts(seed))


def generate_with_starts(seed):
    if seed >= repetitions.SEEDS.start:
        return repetitions.draw_story(seed, _draw_settings(Features(seed, {"moves": 1})))
    if seed >= executions.SEEDS.start:
        return executions.draw_story(seed, _draw_settings(Features(seed, {"moves": 1})))
    if seed >= bursts.SEEDS.start:
        return bursts.draw_story(seed, _draw_settings(Features(seed, {"moves": 1})))
    if seed >= stalls.SEEDS.start:
        return stalls.draw_story(seed, _draw_settings(Features(seed, {"moves": 1})))
    if seed >= chains.SEEDS.start:
        return chains.draw_story(seed, _draw_settings(Features(seed, {"moves": 1})))
    if seed >= defaults.SEEDS.start:
        return defaults.add_to(generate_with_starts(enqueuing.SEEDS.start + seed - defaults.SEEDS.start))
    if seed >= erasures.SEEDS.start:
        return erasures.add_to(
            generate_with_starts(tasks.SEEDS.start + (seed - erasures.SEEDS.start) * tasks.SEEDS.step)
        )
    if seed >= coincidences.SEEDS.start:
        return coincidences.draw_story(seed, _draw_settings(Features(seed, {"moves": 1})))
    if seed >= hosting.SEEDS.start:
        number, remainder = divmod(seed - hosting.SEEDS.start, 8)
        if remainder:
            return hosting.draw_story(seed, _draw_settings(Features(seed, {"moves": 1})))
        return hosting.add_to(_generate_without_incident(policies.SEEDS.start + number))
    story = _generate_without_incident(seed)
    return hosting.may_add_to(story) if seed in hosting.MIXED_SEEDS else story


def _generate_without_incident(seed):
    if seed >= arrivals.SEEDS.start:
        return arrivals.draw_story(seed, _draw_settings(Features(seed, {"moves": 1})))
    if seed >= enqueuing.SEEDS.start:
        number = seed - enqueuing.SEEDS.start
        base_seed = tasks.SEEDS.start + number if seed % 2 else queues.SEEDS.start + number + 1
        return enqueuing.add_to(generate_with_starts(base_seed))
    if seed >= queues.SEEDS.start:
        return queues.draw_story(seed, _draw_settings(Features(seed, {"moves": 1})))
    story = _draw_story(seed)
    if story.accounts is not None and seed % 2:
        story.accounts["keeps_order"] = False
    for extension in (outbox, tasks):
        if seed >= extension.SEEDS.start and (seed - extension.SEEDS.start) % extension.SEEDS.step == 0:
            story = extension.add_to(story)
    story = queues.add_to(story) if seed % 2 else story
    return policies.add_to(story) if seed >= policies.SEEDS.start and not seed % policies.SEEDS.step else story


def _draw_story(seed):
    features = Features(seed, {theme: len(idioms) for theme, idioms in sorted(IDIOMS.items())})
    plot = Plot(features, features.one_of(8.0, 10.0, 15.0))
    settings = {"seed": seed, "seconds": plot.seconds} | _draw_settings(features)
    if seed % 7 == 3:
        settings["knobs"] |= LARGE_APP_KNOBS
    names, workflows, events = "ABC", {}, []
    for name in names:
        runs = [f"{name}/r{len(plot.runs) + number + 1}" for number in range(features.one_of(2, 3, 4))]
        draft = Draft(features, Statements(features, name == names[-1]), plot, settings, name, runs)
        workflows[name] = _draw_workflow(draft)
        events += draft.events + [plot.start(features.between(*draft.start_interval), run) for run in runs]
        plot.runs += runs
    events += _draw_events(features, plot)
    _make_consistent(settings, features, workflows, events)
    for workflow in workflows.values():
        if workflow.options.get("limit") and features.happens(0.3):
            workflow.blocks[0].insert(features.rng.randrange(len(workflow.blocks[0]) + 1), Node("leave"))
    for event in events:
        if event.action == "resume" and features.has("deadline", 0.3):
            event.options["deadline"] = features.duration()
    story = Story(workflows, sorted(events, key=lambda event: event.at), **settings)
    return schedules.add_to(story) if seed >= schedules.SEEDS.start and not seed % schedules.SEEDS.step else story


def _draw_settings(features):
    settings = {"workers": features.one_of(1, 2, 2, 3)}
    settings |= features.maybe(0.5, store=["database"], commit_latency=[0.01, 0.05, 0.15])
    settings |= features.maybe(0.2, latency=[0.01, 0.03], stop_seconds=[0.5, 2.0], pass_seconds=[0.001, 0.003])
    settings["knobs"] = {name: value for name, value in KNOBS.items() if features.has("knobs", 0.5)}
    setting_by_feature = {"skew": ("skew", features.one_of(0.05, 2.0)), "observers": ("is_observed", True)}
    setting_by_feature["pydantic"] = "uses_pydantic", True
    return settings | dict(setting for option, setting in setting_by_feature.items() if features.has(option))


def _draw_workflow(draft):
    features, statements = draft.features, draft.statements
    feature_by_flag = {
        "limit": "gate",
        "sets_tenant": "tenant",
        "is_decorated": "decorator",
        "cancels_itself": "self-cancel",
    }
    draft.options |= {name: True for name, option in feature_by_flag.items() if features.has(option, 0.6)}
    draft.options["retention"] = features.one_of(0.5, 3) if features.has("short retention", 0.7) else LONG_SECONDS
    draft.options |= features.maybe(0.6, slots=[2, 4]) | features.maybe(0.03, has_enum_name=[True])
    if features.happens(IDIOM_SHARE):
        idiom_statements = features.one_of(*IDIOMS[features.one_of(*features.themes)])(draft)
        block = (
            statements.random_block(features.one_of(0, 0, 0, 1))
            + idiom_statements
            + statements.random_block(features.one_of(0, 0, 1, 2))
        )
    else:
        draft.start_interval = 0.0, features.one_of(0.5, 4.0)
        block = statements.random_block(features.one_of(2, 4, 7))
    return Node("workflow", block, **draft.options)


def _draw_events(features, plot):
    events, parents = [], [run for run in plot.runs if run[0] == "A"]
    for parent in parents if "child" in features.statements else ():
        plot.runs.append(f"B/{SHARED_ID}" if features.has("shared child", 0.7) else f"B{parent[1:]}.1")
    for _ in range(features.one_of(2, 5, 10, 25) if features.requests else 0):
        events += plot.requests(features.pick(features.requests), features.one_of(*plot.runs))
    for _ in range(features.one_of(0, 0, 1, 2, 5) if features.faults else 0):
        events.append(plot.fault(features.pick(features.faults)))
    return events + (plot.deployments() if features.has("deployments", 0.7) else [])


def _make_consistent(settings, features, workflows, events):
    """Add the settings that the program needs, and remove combinations of options that the manual does not allow."""
    for name in ("pool", "gate"):
        if features.has(name) and name not in settings:
            settings[name] = _draw_limit_options(features)
    if features.has("accounts"):
        options = features.maybe(0.35, pipeline=[True], passivate=[0.5], expire=[40_000], max_active=[1])
        options |= features.maybe(0.35, has_others=[True], slots=[1, 4])
        settings["accounts"] = options | settings.get("accounts", {})
    nodes = [node for workflow in workflows.values() for node in workflow.walk()]
    has_large_values = features.has("accounts") or any("padding" in node.options for node in nodes)
    if features.has("small store") and not has_large_values:
        settings |= {"store": "database", "value_max": 2048}
    # With is_behind_flag, the old version of a program contains a patched() call, but skips it. The run's next owner
    # learns that the run is past that call only if the old worker hands the run over in an orderly way. That does not
    # happen after a crash, or while the run calls a component or child. So remove the option from every workflow that
    # makes such calls, and from all workflows if the story may move a slot without a handover.
    are_all_moves_planned = not any(event.action in FAULTS.keys() - {"join", "stop", "drain"} for event in events)
    are_all_moves_planned &= "stop_seconds" not in settings and "crash" not in repr((nodes, events))
    for workflow in workflows.values():
        if not are_all_moves_planned or any(node.kind in ("call", "read", "child") for node in workflow.walk()):
            for node in workflow.walk():
                node.options.pop("is_behind_flag", None)


def _draw_limit_options(features):
    """Return random options for a limit; see ``spelling.LIMIT_OPTIONS``."""
    bounds = features.maybe(0.45, concurrency=[1, 1, 2], per_group=[1], rate=[(1, 1.0), (2, 2.0)]) or {"concurrency": 1}
    version_changes = [{"since": 2}, {"until": 2}, *[{"rate_since": 2}] * 2 * ("rate" in bounds and len(bounds) > 1)]
    return bounds | (features.one_of(*version_changes) if features.has("deployments", 0.6) else {})
