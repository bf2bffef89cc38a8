"""Shrinks a failing test case (a story) by removing parts of it for as long as it still fails in the same way."""

import math

from simulator.stories.story import Event, Node, Story


def shrink(story, still_fails, attempts_max=math.inf):
    """Return a failing story from which nothing more can be removed, or the smallest one after ``attempts_max``.

    Each attempt is a call of ``still_fails``, which tests a candidate.
    """
    has_shrunk, attempts = True, 0
    while has_shrunk:
        has_shrunk, candidate_index = False, 0
        while attempts < attempts_max and (candidate := _nth(_smaller_stories(story), candidate_index)) is not None:
            attempts += 1
            if still_fails(candidate):
                # Keep the index. The part just removed is no longer a candidate, so the next part has its index.
                story, has_shrunk = candidate, True
            else:
                candidate_index += 1
    return story


def _nth(candidates, number):
    return next((candidate for index, candidate in enumerate(candidates) if index == number), None)


def _without(options, name):
    return {key: value for key, value in options.items() if key != name}


def _smaller_stories(story):
    workflows, events, settings = story.workflows, story.events, story.settings
    for name in [name for name, workflow in workflows.items() if workflow.blocks[0] and workflow.kind != "task"]:
        yield Story(workflows | {name: Node("workflow", [])}, events, **settings)
    for chunk_size in (16, 4, 1):
        for index in reversed(range(0, len(events), chunk_size)):
            yield Story(workflows, events[:index] + events[index + chunk_size :], **settings)
    for name, workflow in workflows.items():
        for smaller in _smaller_nodes(workflow):
            yield Story(workflows | {name: smaller}, events, **settings)
    if len(workflows) > 1 and not any(f"{list(workflows)[-1]}/" in repr(event) for event in events):
        yield Story(_without(workflows, list(workflows)[-1]), events, **settings)
    for name, value in settings.items():
        if name != "seed":
            yield Story(workflows, events, **_without(settings, name))
        for part in value if isinstance(value, dict) and (len(value) > 1 or name in ("accounts", "knobs")) else ():
            if set(_without(value, part)) != {"since"}:
                yield Story(workflows, events, **settings | {name: _without(value, part)})
    for index, event in enumerate(events):
        for smaller in _smaller_events(event):
            yield Story(workflows, [*events[:index], smaller, *events[index + 1 :]], **settings)


def _smaller_events(event):
    for name in event.options:
        is_needed = name in ("run", "limit", "workflow", "method", "arguments", "component")
        if not (is_needed or (name == "cue" and event.action == "spoil")):
            dropped = ("cue", "of", "skip", "delay") if name == "cue" else (name,)
            yield Event(
                event.at, event.action, **{key: event.options[key] for key in event.options if key not in dropped}
            )
    if event.at != round(event.at):
        yield Event(round(event.at), event.action, **event.options)


def _smaller_nodes(node):
    for index, block in enumerate(node.blocks):
        if node.kind in ("gather", "group", "race") and len(node.blocks) > 1:
            yield Node(node.kind, *node.blocks[:index], *node.blocks[index + 1 :], **node.options)
        for smaller in _smaller_blocks(block):
            yield Node(node.kind, *node.blocks[:index], smaller, *node.blocks[index + 1 :], **node.options)
    for name in node.options:
        if name not in ("raises", "name"):  # without one of these, the generated program itself could be at fault
            yield Node(node.kind, *node.blocks, **_without(node.options, name))


def _smaller_blocks(block):
    for index, node in enumerate(block):
        before, after = block[:index], block[index + 1 :]
        if not (after and after[0].kind == "restart"):  # a run must await something before it restarts
            yield before + after
        for inner_block in node.blocks:
            if inner_block and not any(statement.options.get("name") == "extra" for statement in inner_block):
                yield before + inner_block + after
        for smaller in _smaller_nodes(node):
            yield [*before, smaller, *after]
