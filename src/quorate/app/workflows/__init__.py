"""Workflows: ``async`` methods whose progress is stored. Each workflow is a component, and each run one of its keys.

::

    control.py     the queries and commands of operators, without the app's code
    checking.py, deployment.py   replay stored runs against new code: for a command or a test, and in a worker
    component.py   the hidden component: start, signal, cancel, resume, and the reminder of a run
    answers.py     the answer of execute(), which waits for the end of the run
    driver.py      the state machine of a loaded run, which decides what each commit contains
    open_steps.py, waits.py, repair.py   its steps without an outcome, its next event, and the changes of a resume()
    attempts.py    one attempt at a step or a call
    handover.py, detached.py   an attempt that outlasts a move: in the run's new owner, and in the former one
    stored.py      the record, the maps and the reminders of a run
    short_journal.py, reading.py   the entries of a journal in the head, and in rows
    retention.py   erases the runs that have ended
    engine.py      what the runs of one worker share
    workflow.py    Workflow and @step;  handle.py: Signal, and what at() returns
    replay.py      runs the user's code against outcomes, without any I/O, in the event loop of loop.py
    cancellation.py, timers.py, patches.py, bugs.py   the parts of a replay;  steps.py: what it hands to the driver
    outputs.py     q.Output and its reader;  output_log.py: the stored items;  emitter.py: those of an attempt
    admission.py   the options of start, and queued runs;  deadlock.py: those that can never begin
    places.py      the steps that wait for a limit;  failing.py: the share of failing steps and runs
    mapping.py     q.map
    logs.py        q.logger and q.is_replaying
    program.py     the types, steps and signals of a workflow;  journal.py: its status, options and errors
"""
