"""Tests the job framework. The shared scenarios cover the rest, and typing_errors.py its types."""

from __future__ import annotations

import asyncio
import json
import logging
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest
from mock_http import intercepted
from node import TIMEOUT, wait_until

from boomerang_sdk import (
    App,
    AsyncContext,
    ChildFailed,
    Conflict,
    Context,
    EnqueueFailed,
    InvalidRequest,
    Job,
    JobFailed,
    JobFailure,
    JobHandle,
    NewJob,
    StepFailed,
    ValidationError,
    Worker,
    Workflow,
)
from boomerang_sdk._framework import JOB_LOG_HANDLER
from boomerang_sdk.testing import DevNode

logger = logging.getLogger("shop")
logger.setLevel(logging.INFO)


@dataclass
class Invoice:
    customer: str
    total: Decimal


INVOICE = Invoice("ada", Decimal("9.90"))


def doubled(invoice: Invoice) -> Invoice:
    return Invoice(invoice.customer, invoice.total * 2)


@pytest.fixture(scope="module")
def dev() -> Iterator[DevNode]:
    with DevNode(replay=False) as node:
        yield node


@pytest.fixture
def queue() -> str:
    return str(uuid.uuid4())


def error_of(job: JobHandle[Any]) -> str:
    with pytest.raises(JobFailed) as raised:
        job.result(timeout="1m")
    assert raised.value.job.attempt == 1, "the failure must be permanent"
    return str(raised.value)


async def until_suspending(ctx: AsyncContext) -> None:
    """Waits until another branch has recorded a pending step."""
    while not any(step["state"] == "pending" for step in ctx._stored.values()):
        await asyncio.sleep(0.001)


def after_first_attempt(
    dev: DevNode, queue: str, handler: Callable[[AsyncContext, None], Any]
) -> tuple[Job, list[str]]:
    """Runs an async handler. Returns its job and the names of its steps."""
    app = App()
    job = app.job(queue=queue, retry={"attempts": 2, "interval": "1h"})(handler)

    async def run() -> str:
        async with dev.serve_async(app):
            handle = await job.enqueue_async(None)
            await dev.advance_async("0s")
            return handle.id

    id = asyncio.run(run())
    return dev.client.get_job(id), sorted(step.name for step in dev.client.list_job_steps(id))


def log_of(dev: DevNode, id: str) -> str:
    return "".join(chunk.text for chunk in dev.client.read_job_log(id))


def test_declaration_binds_types_and_defaults(dev: DevNode, queue: str) -> None:
    app = App()

    @app.job(
        Invoice,
        queue=queue,
        labels={"team": "a"},
        key=lambda invoice: invoice.customer,
        concurrency_key=lambda invoice: invoice.customer,
    )
    def collect(ctx: Context, invoice: Invoice) -> Invoice:
        logger.info("collecting %s", invoice.total)
        return doubled(ctx.step("double", doubled, invoice))

    with dev.serve(app):
        job = collect.enqueue(INVOICE, labels={"invoice": "1"}, delay="1d")
        stored = collect.handle("key:ada").get()
        assert (stored.id, stored.concurrency_key, stored.labels) == (
            job.id,
            "ada",
            {"team": "a", "invoice": "1"},
        )
        with pytest.raises(TimeoutError):
            job.result(timeout="0s")
        dev.advance("1d")
        assert job.result() == Invoice("ada", Decimal("39.60"))
        assert log_of(dev, job.id) == "INFO shop: collecting 9.90\n"

        first, second = collect.enqueue_many([Invoice("bob", Decimal(1)), INVOICE], delay="1d")
        first.cancel()
        assert "was cancelled" in error_of(first)
        with pytest.raises(EnqueueFailed) as raised:
            collect.enqueue_many([INVOICE, Invoice("eve", Decimal(1))], on_conflict="reject")
        assert [type(result).__name__ for result in raised.value.results] == [
            "Conflict",
            "JobHandle",
        ]
        second.cancel()

        foreign = dev.client.create_job(
            {"customer": "ada", "total": []}, queue=queue, handler="collect"
        )
        assert "invalid payload.total: expected Decimal, got list" in error_of(
            collect.handle(foreign.id)
        )


@pytest.mark.parametrize("value", [None, "", "17", "null", 17, False, [], {"a": None}])
def test_json_values_are_unchanged(dev: DevNode, queue: str, value: Any) -> None:
    app = App()

    @app.job(queue=queue)
    def echo(ctx: Context, payload: Any) -> Any:
        return ctx.call(echo, payload) if not ctx.job.parent else ctx.step("echo", lambda: payload)

    with dev.serve(app):
        assert repr(echo.enqueue(value).result(timeout="1m")) == repr(value)


def test_mistakes_are_rejected_before_any_request() -> None:
    app: Any = App()

    def collect(ctx: Context, invoice: Invoice) -> None: ...
    async def coroutine(ctx: Context, invoice: Invoice) -> None: ...

    job = app.job()(collect)
    mistakes: dict[str, Callable[[], Any]] = {
        "did you mean 'queue'": lambda: app.job(qeue="a"),
        "did you mean 'delay'": lambda: job.enqueue(INVOICE, dealy=None),
        "did you mean 'cron'": lambda: app.schedule("a", job, INVOICE, corn="* * * * *"),
        "did you mean 'state'": lambda: app.client.cancel_jobs({"stat": "queued"}),
        "did you mean 'priority'": lambda: app.client.create_jobs([{"priorty": 1}]),
        "unexpected keyword argument 'slots'": lambda: app.worker(slots=1),
        "must be functions": lambda: app.job(key="a"),
        "two jobs": lambda: app.job()(collect),
        "job 'coroutine': an `async def` handler takes an": lambda: app.job()(coroutine),
        "needs parentheses": lambda: app.job(collect),
        "'collect' already has a handler": lambda: job.implement(collect),
        "'a': on_failure must .* same queue": lambda: app.declare(
            "a", Invoice, queue="a", on_failure=job
        ),
        "'b': on_failure must .* payload type": lambda: app.declare("b", str, on_failure=job),
        "complex.* cannot be stored": lambda: app.signal("a", complex),
        "payload.total: expected Decimal": lambda: job.handle("1").signal(
            app.signal("a", Invoice),
            replace(INVOICE, total=1.5),  # type: ignore[arg-type]
        ),
        "codec must have": lambda: App(codec=json),  # type: ignore[arg-type]
        "all jobs one key": lambda: job.enqueue_many([INVOICE], key="a"),
        "payload.totl: Invoice has no such field": lambda: job.enqueue(
            {"customer": "ada", "totl": 1}
        ),
    }
    for message, mistake in mistakes.items():
        with pytest.raises((TypeError, ValueError, ValidationError), match=message):
            mistake()


def test_repeated_step_enqueues_each_payload_once(dev: DevNode, queue: str) -> None:
    app = App()
    mail = app.declare("mail", str, queue=f"{queue}-out")
    text = app.declare("text", str, queue=mail.queue)
    # The second run of the step finds other users, in another order.
    runs = [["ada", "bob", "bob"], ["bob", "cy", "ada", "bob"]]

    def notify(key: str) -> None:
        users = runs.pop(0)
        mail.enqueue_many(users, idempotency_key=key)
        text.enqueue_many(users[:1], idempotency_key=key)
        if runs:
            raise ConnectionError

    @app.job(queue=queue, retry={"attempts": 2, "interval": "1ms"})
    def fan_out(ctx: Context, _: None) -> None:
        ctx.step("notify", notify, ctx.job.id)

    with dev.serve(app):
        fan_out.enqueue(None).result(timeout="1m")
        mail.enqueue_many(["ada"], idempotency_key="another")
    jobs = [dev.client.get_job(job.id) for job in dev.client.list_jobs({"queue": mail.queue})]
    assert sorted(f"{job.handler} {job.payload}" for job in jobs) == [
        *(f"mail {user}" for user in ["ada", "ada", "bob", "bob", "cy"]),
        *(f"text {user}" for user in ["ada", "bob"]),
    ]


def test_equal_payloads_get_the_same_idempotency_key(dev: DevNode, queue: str) -> None:
    job = App(dev.client).declare("job", dict[str, set[int]], queue=queue)
    # 0 and 8 collide in a small set, which therefore keeps their order.
    (first,) = job.enqueue_many([{"a": {0, 8}, "b": set()}], idempotency_key="key")
    (second,) = job.enqueue_many([{"b": set(), "a": {8, 0}}], idempotency_key="key")
    assert first.id == second.id


@pytest.mark.parametrize("then", ["returns", "runs a step"])
def test_swallowed_suspension_still_suspends_the_job(dev: DevNode, queue: str, then: str) -> None:
    app = App()
    ran: list[int] = []

    @app.job(queue=queue)
    def careless(ctx: Context, _: None) -> str:
        with suppress(BaseException):
            ctx.sleep("1d")
        if then == "runs a step":
            ctx.step("too early", ran.append, 1)
        return "done"

    with dev.serve(app):
        job = careless.enqueue(None)
        dev.advance("1h")
        assert (job.get().state, ran) == ("waiting", [])
        dev.advance("1d")
        assert job.result() == "done"


def test_failed_step_keeps_its_error_and_siblings(dev: DevNode, queue: str) -> None:
    app = App()

    def charge() -> None:
        raise ConnectionError("declined")

    @app.job(queue=queue)
    def child(ctx: Context, is_valid: bool) -> bool:
        if not is_valid:
            ctx.with_retry({"attempts": 2, "interval": "1h"}).step("charge", charge)
        return is_valid

    @app.job(queue=queue)
    def parent(ctx: Context, _: None) -> list[str]:
        return [
            result.message if isinstance(result, ChildFailed) else str(result)
            for result in ctx.call_all_settled(child, [True, False])
        ]

    with dev.serve(app):
        job = parent.enqueue(None)
        dev.advance("30m")
        assert job.get().state == "waiting"
        dev.advance("1h")
        assert job.result() == ["True", "step 'charge' failed: ConnectionError: declined"]
        failed = next(dev.client.list_jobs({"parent": job.id, "state": "failed"}))
        assert 'raise ConnectionError("declined")' in log_of(dev, failed.id)


def test_retry_reopens_the_failure_that_escaped_but_not_a_handled_one(
    dev: DevNode, queue: str
) -> None:
    app = App()
    calls: list[str] = []

    def attempt(name: str) -> None:
        calls.append(name)
        if calls.count(name) == 1:
            raise JobFailure("declined", permanent=True)

    @app.job(queue=queue)
    def pay(ctx: Context, _: None) -> None:
        with suppress(StepFailed):
            ctx.step("first card", attempt, "first card")
        try:
            ctx.step("second card", attempt, "second card")
        finally:
            ctx.step("audit", int)

    with dev.serve(app):
        job = pay.enqueue(None)
        assert "second card" in error_of(job)
        # The audit could have undone the earlier steps.
        with pytest.raises(Conflict, match="force"):
            dev.client.retry_job(job.id)
        dev.client.retry_job(job.id, force=True)
        job.result(timeout="1m")
    assert calls == ["first card", "second card", "second card"]


def test_test_node_replays_handlers_and_keeps_jobs() -> None:
    app = App()
    effects: list[int] = []

    @app.job()
    def careless(ctx: Context, has_random_name: bool) -> None:
        effects.append(1)
        ctx.step(f"send {uuid.uuid4()}" if has_random_name else "send", int)

    with DevNode() as node, node.serve(app):
        job = careless.enqueue(False)
        node.advance("30d")
        assert (job.get().state, effects) == ("succeeded", [1, 1])
        assert "a replay did not reach step 'send " in error_of(careless.enqueue(True))


def test_suspension_passes_except_and_finally(dev: DevNode, queue: str) -> None:
    app = App()
    cleanups: list[int] = []

    @app.job(queue=queue)
    def careful(ctx: Context, _: None) -> None:
        claim = ctx.job.claim
        try:
            with suppress(Exception):
                if claim == 1:
                    ctx.step("limited", ctx.snooze, "1h")
                ctx.sleep(ctx.job.created + timedelta(hours=2))
        finally:
            ctx.step("clean up", cleanups.append, claim)

    with dev.serve(app):
        job = careful.enqueue(None)
        dev.advance("3h")
        assert (job.get().state, job.get().attempt, cleanups) == ("succeeded", 1, [3])


def test_misused_step_fails_the_job_even_if_caught(dev: DevNode, queue: str) -> None:
    app = App()

    @app.job(queue=queue)
    def misuse(ctx: Context, is_nested: bool) -> None:
        with suppress(Exception):
            ctx.step("outer", lambda: ctx.sleep("1d") if is_nested else [{"total": 1j}])

    with dev.serve(app):
        assert "step 'sleep' is nested in step 'outer'" in error_of(misuse.enqueue(True))
        assert (
            "step 'outer' does not fit its type: result[0].total: <class 'complex'> cannot be"
            in error_of(misuse.enqueue(False))
        )


def test_middleware_wraps_children_in_order(dev: DevNode, queue: str) -> None:
    app = App()
    for name in "ab":

        def wrap(
            jobs: list[NewJob], call_next: Callable[[list[NewJob]], Any], name: str = name
        ) -> Any:
            return call_next([{**job, "payload": {name: job["payload"]}} for job in jobs])

        def unwrap(
            ctx: Context, payload: Any, call_next: Callable[[Any], Any], name: str = name
        ) -> Any:
            return call_next(payload["b" if name == "a" else "a"])

        app.enqueue_middleware(wrap)
        app.execute_middleware(unwrap)

    @app.job(queue=queue, key=str)
    def length(ctx: Context, text: str) -> int:
        return len(text)

    @app.job(queue=queue)
    def total(ctx: Context, count: int) -> int:
        # Together, the children exceed the size of one request.
        return sum(ctx.call_all(length, ["x" * 60_000] * count))

    with dev.serve(app):
        job = total.enqueue(20)
        assert job.result(timeout="1m") == 1_200_000
        assert job.get().payload == {"b": {"a": 20}}


def test_call_all_matches_items_under_a_random_codec(dev: DevNode, queue: str) -> None:
    class Salted:
        def encode(self, value: Any) -> Any:
            return [str(uuid.uuid4()), value]

        def decode(self, value: Any) -> Any:
            return value[1]

    app = App(codec=Salted())

    @app.job(queue=queue)
    def echo(ctx: Context, text: str) -> str:
        return text

    @app.job(queue=queue)
    def parent(ctx: Context, _: None) -> list[str]:
        # The name has the greatest length that is allowed.
        return ctx.call_all(echo, "abc" if ctx.job.claim == 1 else "cab", name="é" * 64)

    with dev.serve(app):
        assert parent.enqueue(None).result() == ["c", "a", "b"]


def test_schedule_is_stored_at_start(dev: DevNode, queue: str) -> None:
    app = App()
    invoices: list[Invoice] = []

    @app.job(Invoice, queue=queue, retry={"attempts": 2}, key=lambda invoice: invoice.customer)
    def collect(ctx: Context, invoice: Invoice) -> None:
        invoices.append(invoice)

    until = dev.advance("0s") + timedelta(hours=60)
    app.schedule(queue, collect, INVOICE, every="1d", until=until)
    with dev.serve(app):
        assert collect.put_schedule(queue, INVOICE, every="1d", until=until).change == "unchanged"
        dev.advance("3d")
    with dev.serve(app):
        dev.advance("3d")
    assert invoices == [INVOICE] * 2
    with pytest.raises(ValueError, match="use until"):
        app.schedule("counted", collect, INVOICE, every="1d", count=2)
    app.schedule("invalid", collect, INVOICE, cron="never")
    with pytest.raises(InvalidRequest), dev.serve(app):
        pass


def test_app_serves_a_declarative_workflow(dev: DevNode, queue: str) -> None:
    app = App()

    @app.job(queue=queue, timeout="1m", retry={"attempts": 2})
    def double(ctx: Context, invoice: Invoice) -> Invoice:
        ctx.sleep("1h")
        return doubled(invoice)

    flow = Workflow(queue)
    flow.output(flow.step("double", handler=double, payload=flow.input()).output("total"))
    dev.client.put_workflow(flow)
    with dev.serve(app):
        run = dev.client.create_run(queue, {"customer": "ada", "total": "1.5"})
        dev.advance("2h")
    assert dev.client.get_run(run.id).output == "3.0"


def test_worker_polls_the_queues_of_a_workflows_handlers(dev: DevNode, queue: str) -> None:
    flow = Workflow(queue)
    first = flow.step("first", handler=lambda job, lease: 1)
    second = flow.step(
        "second",
        queue=queue,
        payload=first.output(),
        after=[first],
        handler=lambda job, lease: job.payload + 1,
    )
    flow.output(second.output())
    dev.client.put_workflow(flow)
    worker = Worker(dev.client, {**flow.handlers}, poll_wait="100ms")
    with ThreadPoolExecutor(1) as thread:
        thread.submit(worker.run)
        try:
            run = dev.client.create_run(queue)
            assert dev.client.wait_for_run(run.id, timeout="1m").output == 2
        finally:
            worker.stop("0s")


def test_stuck_slot_is_reported_and_not_refilled(
    dev: DevNode, queue: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("boomerang_sdk._lease._STUCK_AFTER", 0.1)
    app = App()
    unblocked = threading.Event()

    @app.job(queue=queue)
    def hang(ctx: Context, _: None) -> None:
        unblocked.wait(TIMEOUT)

    with dev.serve(app):
        hang.enqueue(None, timeout="200ms", retry={"attempts": 1})
        second = hang.enqueue(None)
        wait_until(lambda: "its slot is stuck" in caplog.text)
        assert second.get().state == "queued"
        unblocked.set()
        second.result(timeout="1m")


def test_blocked_logger_does_not_block_the_worker(
    dev: DevNode, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("boomerang_sdk._lease._STUCK_AFTER", 0.1)
    app = App()
    is_warning = threading.Event()
    has_logged = threading.Event()
    in_time: list[bool] = []

    def block(record: logging.LogRecord) -> bool:
        """Acts like a handler whose lock the job holds."""
        if "its slot is stuck" in record.msg:
            is_warning.set()
            in_time.append(has_logged.wait(10))
        return True

    @app.job(queue=queue, timeout="200ms", retry={"attempts": 1})
    def hang(ctx: Context, _: None) -> None:
        is_warning.wait(TIMEOUT)
        logger.info("still here")
        has_logged.set()

    monkeypatch.setattr(logging.getLogger("boomerang_sdk"), "filters", [block])
    with dev.serve(app):
        hang.enqueue(None)
        wait_until(lambda: in_time)
    assert in_time == [True]


def test_jobs_do_not_wait_for_each_other_to_log(dev: DevNode, queue: str) -> None:
    app = App()
    both = threading.Barrier(2, timeout=10)

    class Message:
        def __str__(self) -> str:
            both.wait()
            return "met"

    @app.job(queue=queue)
    def work(ctx: Context, _: None) -> None:
        JOB_LOG_HANDLER.handle(logging.makeLogRecord({"msg": Message(), "levelno": logging.INFO}))

    with dev.serve(app, concurrency=2):
        for job in work.enqueue_many([None, None]):
            job.result(timeout="1m")
    assert not both.broken


def test_concurrent_async_steps_share_requests_and_outlive_a_suspension(
    dev: DevNode, queue: str
) -> None:
    app = App()
    batch_sizes: list[int] = []

    async def slow(number: int) -> Decimal:
        await asyncio.sleep(0.01)
        return Decimal(number)

    @app.job(queue=queue)
    async def approve(ctx: AsyncContext, _: None) -> Decimal:
        async def request_approval() -> Decimal:
            await ctx.step("draft", slow, 0)
            return await ctx.step("request", slow, 1)

        async def quick(number: int) -> Decimal:
            return Decimal(number)

        numbers = await asyncio.gather(
            *(ctx.step(f"step-{number}", quick, number) for number in range(20))
        )
        signal, requested = await asyncio.gather(ctx.wait("approved"), request_approval())
        await asyncio.to_thread(logger.info, "from a thread")
        assert signal
        return sum(numbers, requested + Decimal(signal.payload))

    def count(request: Any, send: Callable[[], Any]) -> Any:
        if request.url.path == "/v1/jobs/steps":
            batch_sizes.append(len(json.loads(request.content)["requests"]))
        return send()

    async def run() -> None:
        async with dev.serve_async(app):
            intercepted(app.async_client, count)
            job = await approve.enqueue_async(None)
            await dev.advance_async("0s")
            assert (await job.get_async()).state == "waiting"
            assert "request" in [
                step.name async for step in app.async_client.list_job_steps(job.id)
            ]
            await job.signal_async("approved", 1_000)
            assert await job.result_async(timeout="1m") == 1_191
            assert log_of(dev, job.id) == "INFO shop: from a thread\n"

    asyncio.run(run())
    assert max(batch_sizes) >= 19


def decline() -> None:
    raise JobFailure("declined", permanent=True)


def test_replay_sees_outcomes_in_their_first_order(dev: DevNode, queue: str) -> None:
    orders: list[list[str]] = []

    async def handler(ctx: AsyncContext, _: None) -> None:
        order: list[str] = []

        async def work(number: int, fails: bool) -> None:
            # Each step ends after the one with the next number.
            while number < 3 and ("run", str(number + 1), 1) not in ctx._stored:
                await asyncio.sleep(0.005)
            if fails:
                decline()

        async def branch(number: int) -> None:
            with suppress(StepFailed):
                await ctx.step(str(number), work, number, number < 2)
            order.append(str(number))

        await asyncio.gather(*map(branch, range(4)))
        orders.append(order)
        if len(orders) == 1:
            ctx.snooze("0s")

    after_first_attempt(dev, queue, handler)
    assert orders == [["3", "2", "1", "0"]] * 2


def test_stored_set_has_the_same_order_in_every_process(dev: DevNode, queue: str) -> None:
    names = [f"user-{number}" for number in range(10)]

    def load() -> set[str]:
        return set(names)

    async def handler(ctx: AsyncContext, _: None) -> list[list[str]]:
        users = await ctx.step("declared", load)
        return [
            list({"new"} ^ users - {"old"})[1:],
            list(await ctx.step("passed on", lambda: users)),
        ]

    job, _ = after_first_attempt(dev, queue, handler)
    assert job.last_attempt and job.last_attempt.result == [names, names]


@pytest.mark.parametrize("catches", [True, False])
def test_handler_ends_although_it_has_left_a_waiting_branch(
    dev: DevNode, queue: str, catches: bool
) -> None:
    async def handler(ctx: AsyncContext, _: None) -> None:
        try:
            await asyncio.gather(ctx.step("charge", decline), ctx.wait("approved"))
        except StepFailed:
            if not catches:
                raise
        finally:
            await asyncio.sleep(0.2)

    job, _ = after_first_attempt(dev, queue, handler)
    assert job.state == ("succeeded" if catches else "failed")


@pytest.mark.parametrize("kind", ["gather", "nested gather", "threads"])
def test_branch_that_raises_after_the_suspension_fails_the_job(
    dev: DevNode, queue: str, kind: str
) -> None:
    def check() -> None:
        time.sleep(0.3)
        raise OSError("no such user")

    async def coroutine(ctx: AsyncContext, _: None) -> None:
        branch = asyncio.to_thread(check)
        await asyncio.gather(
            ctx.wait("approved"), branch if kind == "gather" else asyncio.gather(branch)
        )

    def blocking(ctx: Context, _: None) -> None:
        with ThreadPoolExecutor() as pool:
            branches: list[Callable[[], object]] = [lambda: ctx.wait("approved"), check]
            for future in as_completed(map(pool.submit, branches)):
                future.result()

    app = App()
    job = app.declare("job", type(None), queue=queue, retry={"attempts": 2, "interval": "1ms"})
    job.implement(blocking if kind == "threads" else coroutine)
    with dev.serve(app), pytest.raises(JobFailed, match="no such user"):
        job.enqueue(None).result(timeout="1m")


def test_slow_cleanup_does_not_keep_waking_the_job(dev: DevNode, queue: str) -> None:
    app = App()

    @app.job(queue=queue)
    def work(ctx: Context, _: None) -> None:
        try:
            with ThreadPoolExecutor() as pool:
                pool.submit(ctx.sleep, "1h").result()
        finally:
            time.sleep(0.1)

    with dev.serve(app):
        job = work.enqueue(None)
        # If each linger built on the last, this would time out.
        dev.advance("2h")
        job.result(timeout="1m")


def test_suspension_waits_for_the_branches_of_a_task_group(dev: DevNode, queue: str) -> None:
    async def handler(ctx: AsyncContext, _: None) -> None:
        async def ask() -> None:
            await until_suspending(ctx)
            await asyncio.sleep(0.2)
            await ctx.step("ask", lambda: None)

        async with asyncio.TaskGroup() as group:  # type: ignore[attr-defined,unused-ignore]
            group.create_task(ask())
            group.create_task(ctx.wait("answer"))

    job, steps = after_first_attempt(dev, queue, handler)
    assert (job.state, steps) == ("waiting", ["answer", "ask"])


def test_backoff_does_not_delay_another_branch(dev: DevNode, queue: str) -> None:
    calls: list[int] = []

    def busy() -> None:
        calls.append(1)
        raise JobFailure("busy", delay="1d")

    async def handler(ctx: AsyncContext, _: None) -> None:
        async def remind() -> None:
            await ctx.wait("go")
            await ctx.step("remind", lambda: None)

        await asyncio.gather(ctx.step("claim", busy), remind())

    app = App()
    job = app.job(queue=queue)(handler)
    with dev.serve(app):
        handle = job.enqueue(None)
        dev.advance("1h")
        handle.signal("go")
        dev.advance("1h")
        assert "remind" in [step.name for step in dev.client.list_job_steps(handle.id)]
        assert calls == [1]
        handle.cancel()


def test_late_branch_wakes_a_job_in_backoff(dev: DevNode, queue: str) -> None:
    has_run = threading.Event()
    branches: list[asyncio.Task[None]] = []

    def busy() -> None:
        raise JobFailure("busy", delay="1d")

    async def handler(ctx: AsyncContext, _: None) -> None:
        async def late() -> None:
            await asyncio.sleep(0.3)
            await ctx.step("late", has_run.set)

        branches.append(asyncio.create_task(late()))
        await asyncio.gather(ctx.step("claim", busy), branches[-1])

    app = App()
    job = app.job(queue=queue)(handler)
    with dev.serve(app):
        handle = job.enqueue(None)
        assert has_run.wait(60)
        handle.cancel()


def test_one_retry_reopens_all_concurrent_failures(dev: DevNode, queue: str) -> None:
    is_up = threading.Event()

    def send() -> None:
        if not is_up.is_set():
            raise JobFailure("down", permanent=True)

    async def handler(ctx: AsyncContext, _: None) -> None:
        await asyncio.gather(*(ctx.step(name, send) for name in "abcd"))

    app = App()
    job = app.job(queue=queue)(handler)
    with dev.serve(app):
        handle = job.enqueue(None)
        assert "down" in error_of(handle)
        is_up.set()
        dev.client.retry_job(handle.id)
        handle.result(timeout="1m")


def test_missing_await_fails_the_job(dev: DevNode, queue: str) -> None:
    async def handler(ctx: AsyncContext, _: None) -> None:
        ctx.sleep("14d").close()

    job, _ = after_first_attempt(dev, queue, handler)
    assert job.last_attempt and "without awaiting the sleep" in str(job.last_attempt.error)


def test_retry_does_not_reuse_the_call_of_an_error_path(dev: DevNode, queue: str) -> None:
    app = App()
    charges: Iterator[Callable[[], Any]] = iter([decline, int])

    @app.job(queue=queue)
    def mail(ctx: Context, text: str) -> None:
        pass

    @app.job(queue=queue)
    def order(ctx: Context, _: None) -> None:
        try:
            ctx.step("charge", lambda: next(charges)())
        except StepFailed:
            ctx.call(mail, "declined")
            raise
        ctx.call(mail, "your licence")

    with dev.serve(app):
        job = order.enqueue(None)
        assert "declined" in error_of(job)
        dev.advance("1s")
        dev.client.retry_job(job.id)
        assert "give this call a new name" in error_of(job)


def test_step_is_retried_although_another_branch_waits(dev: DevNode, queue: str) -> None:
    async def handler(ctx: AsyncContext, _: None) -> None:
        async def request() -> None:
            await until_suspending(ctx)
            raise OSError("mail is down")

        await asyncio.gather(
            ctx.wait("approved"), ctx.step("request", request), return_exceptions=True
        )

    job, _ = after_first_attempt(dev, queue, handler)
    assert (
        job.state == "retrying"
        and job.last_attempt
        and "mail is down" in str(job.last_attempt.error)
    )


def test_branches_cannot_share_a_name(dev: DevNode, queue: str) -> None:
    async def handler(ctx: AsyncContext, _: None) -> None:
        saved = asyncio.Event()

        async def slow() -> None:
            # A replay would skip this step, and the next one would get the other branch's result.
            await ctx.step("fetch", saved.wait)
            await ctx.step("save", str, "slow")

        async def fast() -> None:
            await ctx.step("save", str, "fast")
            saved.set()

        await asyncio.gather(slow(), fast())

    job, _ = after_first_attempt(dev, queue, handler)
    assert job.failure and "two threads or tasks use step 'save'" in job.failure.error


def test_pool_thread_runs_another_branch_after_a_suspension(dev: DevNode, queue: str) -> None:
    app = App()
    requests: list[int] = []

    @app.job(queue=queue)
    def approve(ctx: Context, _: None) -> None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(ctx.wait, "approved")
            pool.submit(lambda: ctx.step("request", requests.append, 1)).result()
        ctx.wait("never reached")

    with dev.serve(app):
        job = approve.enqueue(None)
        dev.advance("0s")
        assert (job.get().state, requests) == ("waiting", [1])


def test_snooze_overrides_a_concurrent_wait(dev: DevNode, queue: str) -> None:
    async def handler(ctx: AsyncContext, _: None) -> None:
        async def request() -> None:
            await until_suspending(ctx)
            ctx.snooze("1h")

        await asyncio.gather(ctx.wait("approved"), ctx.step("request", request))

    job, _ = after_first_attempt(dev, queue, handler)
    assert job.last_attempt and job.last_attempt.state == "released"


def test_step_after_the_attempt_is_reported(
    dev: DevNode, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = App()
    contexts: list[Context] = []

    @app.job(queue=queue)
    def leak(ctx: Context, _: None) -> None:
        contexts.append(ctx)

    with dev.serve(app):
        leak.enqueue(None).result(timeout="1m")
    with pytest.raises(RuntimeError):
        contexts[0].step("late", pytest.fail)
    wait_until(lambda: "step 'late' did not run" in caplog.text)


def test_invalid_arguments_fail_before_they_have_an_effect(dev: DevNode, queue: str) -> None:
    app = App()

    @app.job(queue=queue, retry={"attempts": 1})
    def named(ctx: Context, name: str) -> None:
        ctx.step(name, pytest.fail)

    @app.job(queue=queue, retry={"attempts": 1})
    def snoozing(ctx: Context, options: Any) -> None:
        ctx.snooze(**options)

    with dev.serve(app):
        for name in ["", "é" * 65, "a\nb"]:
            assert "a step's name needs" in error_of(named.enqueue(name))
        assert "scope must be" in error_of(snoozing.enqueue({"delay": "1s", "scope": "queue"}))
        assert "parsecs" in error_of(snoozing.enqueue({"delay": "5 parsecs"}))


def test_task_group_finishes_its_steps_before_a_suspension(dev: DevNode, queue: str) -> None:
    async def handler(ctx: AsyncContext, _: None) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.wait("approved"))
            group.create_task(ctx.step("audit", until_suspending, ctx))
            await ctx.step("draft", until_suspending, ctx)
            await ctx.step("request", int)

    job, steps = after_first_attempt(dev, queue, handler)
    assert (job.state, steps) == ("waiting", ["approved", "audit", "draft", "request"])


def test_task_group_keeps_a_failure_permanent(dev: DevNode, queue: str) -> None:
    async def handler(ctx: AsyncContext, _: None) -> None:
        async def reject() -> None:
            await ctx.step("check", until_suspending, ctx)
            raise JobFailure("no such user", permanent=True)

        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.wait("approved"))
            group.create_task(reject())

    job, _ = after_first_attempt(dev, queue, handler)
    assert job.failure and job.failure.error == "no such user"
