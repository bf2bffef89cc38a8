"""The API for writing workflows: the base class of workflows, and ``@step``."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Concatenate,
    Final,
    Generic,
    Literal,
    NoReturn,
    ParamSpec,
    Protocol,
    TypeVar,
    get_args,
    overload,
)

from quorate.app.common.durations import CALL_TIMEOUT, Duration, to_seconds
from quorate.app.common.variables import DirectCall, direct_call
from quorate.app.limits.limit import Limit
from quorate.app.model.context import current
from quorate.app.model.methods import Decorator, call
from quorate.app.model.retry import Retry
from quorate.app.workflows.attempts.transaction import in_transaction
from quorate.app.workflows.handle import WorkflowHandle, current_replay, seconds_to_wait
from quorate.app.workflows.journal.records import compute_step_id
from quorate.app.workflows.replay.program import (
    POLICY,
    Isolation,
    StepContext,
    StepPolicy,
    TransactionPolicy,
    Transactions,
)
from quorate.app.workflows.replay.replay import RunContext
from quorate.errors import ConfigError, InvalidArgument

__all__ = ["ID_BYTES_MAX", "Workflow", "attempt", "run_id", "step", "step_id"]

P = ParamSpec("P")
R = TypeVar("R")
W = TypeVar("W")
In = TypeVar("In")
Out = TypeVar("Out")

STEP_SECONDS: Final = 600.0
"""The default timeout of one attempt at a step."""
ID_BYTES_MAX: Final = 256
"""The maximum length of a run's id. A component that the run calls stores the call's result under a key that contains
this id, and keys are limited in length."""


class Workflow(Generic[In, Out]):
    """Base class of workflows, with the types of their input and result. ``id`` identifies the run.

    >>> import asyncio
    >>> import quorate.app as q
    >>> from quorate.testing import run_app
    >>> app = q.App("greetings")
    >>> @app.workflow
    ... class Greet(q.Workflow[str, str]):
    ...     async def run(self, name: str) -> str:
    ...         return await self.compose(name)
    ...
    ...     @q.step
    ...     async def compose(self, name: str) -> str:
    ...         return f"Hello, {name}"
    >>> async def main() -> str:
    ...     async with run_app(app):
    ...         await Greet.at("first").start("Anna")
    ...         return await Greet.at("first").result(timeout=30)
    >>> asyncio.run(main())
    'Hello, Anna'
    """

    id: str

    __quorate__: ClassVar[Any] = None  # the Definition of its component

    async def run(self, input: In, /) -> Out:
        """The code of the workflow. Override it. ``input`` is the value with which the run was started.

        This method is replayed, so everything that has an effect or may differ between replays belongs in a step.
        """
        raise NotImplementedError

    def sleep(self, duration: Duration) -> Coroutine[Any, Any, None]:
        """Sleep for ``duration``, in seconds or as a timedelta. The sleep ends at ``q.now()`` plus ``duration``.

        A run that only waits is removed from its worker's memory. Its journal stays in the store.

        Raises InvalidArgument for an invalid duration, and ConfigError outside of :meth:`run`.
        """
        return current_replay("self.sleep()").sleep(seconds_to_wait(duration, "duration"))

    def on_failure(self, method: Callable[P, Awaitable[Any]], /, *arguments: P.args, **named: P.kwargs) -> None:
        """Add a compensation, which runs if the run fails: ``self.on_failure(self.refund, order.id)``.

        * ``method``: a step, an idempotent call, or the ``start`` of a workflow or a task.
        * ``arguments``, ``named``: the arguments of that method.

        The compensation that was added last runs first. Add each one before the action that it undoes. A compensation
        also runs if its action failed or never started.

        Raises ConfigError outside of :meth:`run`.
        """
        replay, call = current_replay("self.on_failure()"), (method, arguments, named)
        if to_workflow_call := getattr(method, "__quorate_call__", None):  # a method of an @app.task, such as start
            call = to_workflow_call(method.__self__, *arguments, **named)  # type: ignore[attr-defined]
        replay.on_failure(*call)

    def patched(self, name: str) -> bool:
        """Return False for runs that passed this point before the code had this call, and True for all others.

        ``name`` identifies the change, as in ``if self.patched("send-receipt"):``. Raises ConfigError outside of
        :meth:`run`.
        """
        return current_replay("self.patched()").patched(name)

    async def leave_limit(self) -> None:
        """Release the run's permit from the workflow's ``limit=`` early, for example before a long wait for approval.

        The release is durable before the next step starts. It does not count as a step, and does nothing if the run has
        no permit. The run queues for a new permit only after :meth:`restart`, or after a ``resume()`` that takes the
        run back to a point before this call. Raises ConfigError outside of :meth:`run`.
        """
        replay = current_replay("self.leave_limit()")
        if replay.left_limit_at is None and replay.fault is None and not replay.is_unloaded:
            replay.left_limit_at = replay.position

    def restart(self, input: In) -> NoReturn:
        """Begin again with a new ``input`` and an empty journal.

        Unread signals and a pending cancel carry over. Compensations are dropped without being run. Raises ConfigError
        outside of :meth:`run`.
        """
        current_replay("self.restart()").restart(input)

    if not TYPE_CHECKING:

        @property
        def state(self) -> NoReturn:
            """Raise ConfigError, because a workflow has no ``self.state``.

            :meta private:
            """
            reason = "a workflow has no self.state: keep values in variables of run(), or call a component"
            if isinstance(context := current.get(), RunContext):
                context.replay.stop(reason)
            raise ConfigError(reason)

    @classmethod
    def at(
        cls, id: str, /, *, timeout: Duration = CALL_TIMEOUT, idempotency_key: str | None = None
    ) -> WorkflowHandle[In, Out]:
        """Return the handle of a run, which need not exist yet: ``await Checkout.at("order-17").start(order)``.

        * ``id``: the id of the run, which is text of 1 to 256 bytes.
        * ``timeout``, ``idempotency_key``: as in :meth:`Component.at`, for each request of the handle.

        Raises InvalidArgument for an invalid id or option, and ConfigError outside of a running app.
        """
        definition = cls.__dict__.get("__quorate__")
        if definition is None:
            raise ConfigError(f"{cls.__name__} does not belong to an app: decorate it with @app.workflow")
        base = definition.reference(id, timeout, "", "", idempotency_key)
        key = check_run_id(base.key, cls.__name__)
        return WorkflowHandle(definition, base.caller, key, base.slot, base.timeout, idempotency_key)


def check_run_id(key: bytes, workflow: str) -> bytes:
    """Return the encoded id of a run. Raises InvalidArgument if it is empty or too long."""
    if not 0 < len(key) <= ID_BYTES_MAX:
        raise InvalidArgument(f"invalid id of {len(key)} bytes for {workflow}: use 1 to {ID_BYTES_MAX}")
    return key


class TransactionalDecorator(Protocol):
    """The type of ``@step(transaction=...)``. Callers do not pass the connection parameter."""

    @overload
    def __call__(
        self, function: Callable[Concatenate[W, Any, P], Coroutine[Any, Any, R]], /
    ) -> Callable[Concatenate[W, P], Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[W, Any, P], R], /
    ) -> Callable[Concatenate[W, P], Coroutine[Any, Any, R]]: ...


@overload
def step(function: Callable[P, Coroutine[Any, Any, R]], /) -> Callable[P, Coroutine[Any, Any, R]]: ...
@overload
def step(function: Callable[P, R], /) -> Callable[P, Coroutine[Any, Any, R]]: ...
@overload
def step(
    *,
    retry: Retry = ...,
    timeout: Duration = STEP_SECONDS,
    concurrency: int | None = None,
    limit: Limit | None = None,
    on_exhausted: Literal["fail", "stuck"] = "fail",
    keep_late: bool = False,
) -> Decorator: ...
@overload
def step(
    *,
    retry: Retry = ...,
    timeout: Duration = STEP_SECONDS,
    concurrency: int | None = None,
    limit: Limit | None = None,
    on_exhausted: Literal["fail", "stuck"] = "fail",
    transaction: Transactions,
    isolation: Isolation | None = None,
) -> TransactionalDecorator: ...
def step(
    function: Callable[..., Any] | None = None,
    /,
    *,
    retry: Retry = Retry(),  # noqa: B008
    timeout: Duration = STEP_SECONDS,
    concurrency: int | None = None,
    limit: Limit | None = None,
    on_exhausted: Literal["fail", "stuck"] = "fail",
    keep_late: bool = False,
    transaction: Transactions | None = None,
    isolation: Isolation | None = None,
) -> Any:
    """Make a method a step, whose outcome is stored. It runs at least once. A plain ``def`` runs in a thread.

    * ``function``: the method.
    * ``retry``: how to retry after an error that is not declared with ``@app.error``; see :class:`Retry`.
    * ``timeout``: the time limit of one attempt.
    * ``concurrency``: how many attempts at this step one worker runs at a time.
    * ``limit``: a limit from ``app.limit()``. Each attempt holds one of its permits. The wait for the permit does not
      count toward ``timeout``.
    * ``on_exhausted``: after the last attempt, "fail" raises StepFailed in ``run()``. "stuck" lets the run wait for a
      fix, and gives the step fresh attempts when the run is resumed.
    * ``keep_late``: a plain ``def`` that returns after its ``timeout`` has succeeded, even in its last attempt.
    * ``transaction``: a :class:`Database`. The parameter after ``self`` receives a connection with an open transaction.
      Even if the step is retried, the transaction of at most one attempt commits.
    * ``isolation``: "read committed", "repeatable read" or "serializable". Defaults to the connection pool's level.

    Raises InvalidArgument for an invalid timeout, and ConfigError for another invalid option or a method that yields.
    """
    if not isinstance(retry, Retry):
        raise ConfigError(f"invalid retry={retry!r}: write retry=q.Retry(attempts=10)")
    if concurrency is not None and (type(concurrency) is not int or concurrency < 1):
        raise ConfigError(f"invalid concurrency={concurrency!r}: expected a whole number of at least 1, or None")
    if limit is not None and not isinstance(limit, Limit):
        raise ConfigError(f"invalid limit={limit!r}: pass the result of app.limit(NAME, concurrency=...)")
    if on_exhausted not in ("fail", "stuck"):
        raise ConfigError(f'invalid on_exhausted={on_exhausted!r}: expected "fail" or "stuck"')
    if transaction is not None and not hasattr(transaction, "create_tables"):
        raise ConfigError(f"invalid transaction= of type {type(transaction).__name__}: pass app.database(NAME)")
    if type(keep_late) is not bool:
        raise ConfigError(f"invalid keep_late={keep_late!r}: expected True or False")
    if keep_late and transaction is not None:
        raise ConfigError(
            "keep_late=True excludes transaction=, because a transaction is rolled back at its timeout: pass "
            "keep_late=False, and a longer timeout="
        )
    level: Any = isolation.lower().replace("_", " ") if isinstance(isolation, str) else isolation
    if level is not None and (transaction is None or level not in get_args(Isolation)):
        levels = ", ".join(map(repr, get_args(Isolation)))
        raise ConfigError(f"invalid isolation={isolation!r}: expected one of {levels}, together with transaction=")
    seconds = to_seconds(timeout, "timeout", may_be_infinite=True)

    def decorate(function: Callable[..., Any]) -> Any:
        if not inspect.isfunction(function) or inspect.isasyncgenfunction(function):
            raise ConfigError(f"@step decorates a method that returns, not {function!r}: write it directly above `def`")
        is_async = inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction))
        transaction_policy = None if transaction is None else TransactionPolicy(transaction, level, is_async)
        method = call(function) if transaction_policy is None else in_transaction(function)
        policy = StepPolicy(
            method, retry, seconds, concurrency, on_exhausted, limit, transaction_policy, not is_async, keep_late
        )
        action = f"the step {function.__name__}()"

        @functools.wraps(function, updated=())
        def begin(self: object, *arguments: Any, **named: Any) -> Any:
            replay = context.replay if type(context := current.get()) is RunContext else current_replay(action)
            return replay.step(policy, arguments, named)

        setattr(begin, POLICY, policy)
        return begin

    return decorate if function is None else decorate(function)


def run_id() -> str:
    """Return the id of the running task, as ``enqueue()`` has returned it. In a step, return the id of its run.

    Inside :func:`~quorate.testing.run_inline`, a direct call of a task gets a random id. Raises ConfigError where
    :func:`step_id` does. The ``run()`` of a workflow has ``self.id`` instead.
    """
    return _current_step("q.run_id()").run_id


def step_id() -> str:
    """Return the id of the running step, which is the same in each attempt: pass it on as an idempotency key.

    Inside :func:`~quorate.testing.run_inline`, each call of a task gets a random id. Otherwise this raises ConfigError
    unless a worker is running the step or task.
    """
    running = _current_step("q.step_id()")
    return running.step_id if isinstance(running, DirectCall) else compute_step_id(*running.step)


def attempt() -> int:
    """Return the number of the running attempt at a step. The first attempt is number 1.

    Some attempts do not count, such as one that raises RetryAfter. The next attempt then has the same number. Raises
    ConfigError where :func:`step_id` does.
    """
    running = _current_step("q.attempt()")
    return 1 if isinstance(running, DirectCall) else running.attempt


def _current_step(action: str) -> StepContext | DirectCall:
    """Return the context of the running step, or else the ids of a task's direct call."""
    context = current.get()
    if isinstance(context, StepContext):
        return context
    if (ids := direct_call.get()) is None or isinstance(context, RunContext):  # a replay would get another id
        raise ConfigError(
            f"{action} works only inside a method that is marked with @q.step, or a task that a worker runs: in a "
            "test, call the task inside `with run_inline(app):`"
        )
    return ids
