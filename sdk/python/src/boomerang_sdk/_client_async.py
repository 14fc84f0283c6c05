from __future__ import annotations

import asyncio
import codecs
import math
from datetime import datetime
from time import monotonic
from typing import TYPE_CHECKING, Any, AsyncIterator, Iterable, Mapping, Optional, Sequence, Union
from urllib.parse import quote

import httpx

from . import _requests, _stream, _tracing
from ._events_async import AsyncEvents
from ._requests import resource_path
from ._retries import Attempts, Nodes
from ._times import Duration, Instant, duration_to_wire, parse_timestamp, to_seconds
from .builder import Workflow
from .errors import NOT_EXECUTED, BoomerangError, InvalidRequest, MaybeDone
from .jobs import Job, JobFilter, JobOptions, JobState, LogChunk, Queue, QueueSettings, Submitted
from .preview import Preview
from .runs import CancelledRun, EventRun, RunEntry, RunFilter, RunStep, StartedRun, StepFilter, StoredWorkflow, WorkflowRun
from .types import (
    Changed,
    DeadLetter,
    DeadLetterFilter,
    EventFilter,
    EventPage,
    NewTask,
    Occurrence,
    Paused,
    Replayed,
    Scheduled,
    ScheduleOptions,
    SchedulePut,
    Task,
    TaskChange,
    TaskFilter,
    TaskOptions,
    Timetable,
    Triggered,
    _decode_field,
)

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

    from typing_extensions import Unpack

    from . import _wire

# Requests to this path never ask for a redirect, because the tasks of a batch can belong to shards
# with different leaders.
_BATCH_PATH = "/v1/tasks/batch"
# Short enough to stay below typical proxy timeouts.
_LONG_POLL_SECONDS = 20.0


class AsyncBoomerang:
    """A Boomerang client. Share one across the program; it reuses connections until it is closed.

    The client retries a failed request, on the next node if `url` lists several, unless a retry
    could execute the request twice. Methods raise a subclass of `BoomerangError` on failure.
    """

    def __init__(
        self,
        url: Union[str, Sequence[str]] = "http://127.0.0.1:9974",
        *,
        client: Optional[str] = None,
        password: Optional[str] = None,
        key: Optional[str] = None,
        namespace: Optional[str] = None,
        timeout: Duration = 30.0,
        attempt_timeout: Duration = 10.0,
        redirects: bool = False,
        http: Optional[httpx.AsyncClient] = None,
    ) -> None:
        """
        url: HTTP address of one or more nodes. Any node can serve any request.
        client, password: credentials for basic authentication. `boomerang dev` needs none.
        key: an API key or a JWT, instead of `client` and `password`.
        namespace: defaults to the namespace in which the client has a role.
        timeout: time limit for a whole call, including retries.
        attempt_timeout: time limit for each phase of one HTTP request, such as connecting or
            waiting for the response.
        redirects: follow redirects to the leader if its address is in `url`. By default, the node
            that receives a request forwards it to the leader.
        http: a custom `httpx` client, for certificates or a proxy. The caller must close it.
        """
        self._nodes = Nodes([url] if isinstance(url, str) else url)
        self._headers = {"Content-Type": "application/json", **_requests.authorization(client, password, key)}
        self._namespace = namespace
        self._timeout = to_seconds(timeout)
        self._attempt_timeout = to_seconds(attempt_timeout)
        self._redirects = redirects
        self._owns_http = http is None
        self._http = httpx.AsyncClient() if http is None else http

    async def __aenter__(self) -> AsyncBoomerang:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Closes the connections, unless the caller supplied the `httpx` client."""
        if self._owns_http:
            await self._http.aclose()

    async def schedule(self, payload: Any = "", **options: Unpack[TaskOptions]) -> Scheduled:
        """Schedules a task. Returns once a quorum of nodes has it on disk.

        payload: `str`, `bytes` or any JSON-serializable value.
        options: see `TaskOptions`. `delay`, `due` or `every` sets the due time, and `callback` sets
            the receiver.
        """
        task = _requests.new_task({"payload": payload, **options})
        return Scheduled.of(await self._request("POST", "/v1/tasks", task, idempotent=True))

    async def schedule_many(self, tasks: Iterable[NewTask]) -> list[Union[Scheduled, BoomerangError]]:
        """Schedules tasks in batches of up to 1,000 tasks or 1 MB.

        Returns one result or error per task, in input order. Tasks that fail with a transient
        error, such as `Overloaded`, are retried.

        A malformed task fails its whole batch and raises `InvalidRequest`; earlier batches remain
        stored. To repeat the call safely after that, give each task your own `idempotency_key`.
        """
        results: list[Union[Scheduled, BoomerangError]] = []
        for start, batch in _requests.batches(tasks):
            try:
                results += await self._schedule_batch(batch)
            except InvalidRequest as error:
                raise _requests.shift_task_index(error, start) from None
        return results

    async def get_task(self, id: str) -> Task:
        """Returns a task's current state.

        Raises `NotFound` once the task has finished. Use `get_task_history` for finished tasks.
        """
        return Task.of(await self._request("GET", resource_path("tasks", id)))

    async def get_task_history(self, id: str) -> list[Occurrence]:
        """Returns the outcomes of the task's finished occurrences (due times), newest first.

        The history remains available after the task finishes, for one day by default.
        """
        return [Occurrence.of(item) for item in (await self._request("GET", resource_path("tasks", id, "/history")))["occurrences"]]

    async def get_task_next_times(self, id: str, *, limit: int = 10) -> list[datetime]:
        """Returns the task's upcoming due times as currently known, or none while it is paused.

        limit: 1 to 1,000.
        """
        response = await self._request("GET", resource_path("tasks", id, "/next-times"), query={"limit": limit})
        return [parse_timestamp(item) for item in response["times"]]

    async def list_tasks(self, filter: TaskFilter = {}, *, page_size: int = 100) -> AsyncIterator[Task]:
        """Lists tasks by due time, or by name if filtered by name. Fetches pages lazily.

        page_size: 1 to 1,000.
        """
        async for page in self._pages("/v1/tasks", filter, page_size):
            for task in page["tasks"]:
                yield Task.of(task)

    async def change_task(self, id: str, *, expected_version: Optional[int] = None, **change: Unpack[TaskChange]) -> Changed:
        """Updates the given fields. Raises `TooLate` and changes nothing if an attempt is in
        flight.

        expected_version: raise `Conflict` unless the task still has this version.
        """
        headers = {} if expected_version is None else {"If-Match": f'"v{expected_version}"'}
        return Changed.of(await self._request("PATCH", resource_path("tasks", id), _requests.to_wire(change), headers=headers))

    async def cancel_task(self, id: str) -> None:
        """Cancels a task. A normal return guarantees that its next occurrence is never dispatched.

        If this raises `TooLate`, the task is still cancelled, but one attempt may be in flight.
        """
        await self._request("DELETE", resource_path("tasks", id))

    async def pause_task(self, id: str) -> Paused:
        """Pauses a task.

        A recurring task skips the due times that pass while it is paused. A one-time task that
        became due meanwhile fires as soon as it is resumed.
        """
        return Paused.of(await self._request("POST", resource_path("tasks", id, "/pause"), idempotent=True))

    async def resume_task(self, id: str) -> Paused:
        return Paused.of(await self._request("POST", resource_path("tasks", id, "/resume"), idempotent=True))

    async def trigger_task(self, id: str) -> Triggered:
        """Delivers a task now. A recurring task keeps its regular due times."""
        return Triggered.of(await self._request("POST", resource_path("tasks", id, "/trigger")))

    async def backfill_task(self, id: str, from_: Instant, until: Instant) -> int:
        """Redelivers the occurrences due from `from_` to `until`, inclusive. Returns their count.

        Each keeps its task ID and occurrence number, so a `Receiver` that has already handled it
        acknowledges it without calling the handler. If the range has more than 100 occurrences,
        none is delivered and `InvalidRequest` is raised.
        """
        time_range = _requests.to_wire({"from": from_, "until": until})
        return int((await self._request("POST", resource_path("tasks", id, "/backfill"), time_range))["occurrences"])

    async def put_schedule(self, name: str, payload: Any = "", **options: Unpack[ScheduleOptions]) -> SchedulePut:
        """Creates or updates a schedule: a task that is identified by its name.

        The call is idempotent, so a program can make it on every start. An updated schedule keeps
        its next due time, unless `every` changes or `delay` or `due` is given.

        name: up to 128 bytes, unique per client.
        """
        task = _requests.to_wire({"payload": payload, **options})
        return SchedulePut.of(await self._request("PUT", resource_path("schedules", name), task, idempotent=True))

    async def get_schedule(self, name: str) -> Task:
        """Returns the schedule's current task."""
        return Task.of(await self._request("GET", resource_path("schedules", name)))

    async def list_schedules(self, filter: TaskFilter = {}, *, page_size: int = 100) -> AsyncIterator[Task]:
        """Lists schedules, sorted by name unless the filter implies another order.

        page_size: 1 to 1,000.
        """
        async for page in self._pages("/v1/schedules", filter, page_size):
            for task in page["tasks"]:
                yield Task.of(task)

    async def delete_schedule(self, name: str) -> None:
        """Cancels the schedule's task, like `cancel_task`, and frees the name."""
        await self._request("DELETE", resource_path("schedules", name))

    async def preview_schedule(
        self,
        timetable: Timetable,
        *,
        name: Optional[str] = None,
        from_: Optional[Instant] = None,
        count: int = 10,
        viewer_zone: Optional[str] = None,
    ) -> Preview:
        """Computes a timetable's due times strictly after `from_` (default: now). Stores nothing.

        name: the schedule's intended name, which seeds the offsets of `spread` and the pseudorandom
            values that `H` and `~` stand for in cron expressions.
        """
        body = _requests.to_wire({"timetable": timetable, "name": name, "from": from_, "count": count, "viewer_zone": viewer_zone})
        return Preview.of(await self._request("POST", "/v1/schedules/preview", body, idempotent=True))

    async def get_schedule_next_times(
        self, name: str, *, from_: Optional[Instant] = None, limit: int = 10, viewer_zone: Optional[str] = None
    ) -> Preview:
        """Like `preview_schedule`, but for a stored schedule."""
        query = {"from": from_, "limit": limit, "viewer_zone": viewer_zone}
        return Preview.of(await self._request("GET", resource_path("schedules", name, "/next-times"), query=query))

    async def get_schedule_history(self, name: str, *, page_size: int = 100) -> AsyncIterator[Occurrence]:
        """Lists the outcome of each past due time, newest first, with the reason for any skip."""
        async for page in self._pages(resource_path("schedules", name, "/history"), {}, page_size):
            for item in page["occurrences"]:
                yield Occurrence.of(item)

    async def backfill_schedule(self, name: str, from_: Instant, until: Instant) -> int:
        """Like `backfill_task`, but by schedule name.

        A cron or timetable schedule can backfill up to 100,000 occurrences, which are delivered one
        at a time.
        """
        return await self.backfill_task(f"@{name}", from_, until)

    async def pause_schedule(self, name: str, *, note: Optional[str] = None) -> Paused:
        """Pauses a schedule. Due times that pass while it is paused are skipped.

        note: appears as the task's `pause_note` until the schedule is resumed.
        """
        return Paused.of(await self._request("POST", resource_path("schedules", name, "/pause"), query={"note": note}, idempotent=True))

    async def resume_schedule(self, name: str) -> Paused:
        return Paused.of(await self._request("POST", resource_path("schedules", name, "/resume"), idempotent=True))

    async def trigger_schedule(self, name: str) -> Triggered:
        """Delivers the schedule's payload now. Its regular due times do not change."""
        return Triggered.of(await self._request("POST", resource_path("schedules", name, "/trigger")))

    def events(self, filter: EventFilter = {}, *, after: Optional[str] = None, remembered: bool = False) -> AsyncEvents:
        """Streams new events until the stream is stopped.

        If the connection closes or fails, the client reconnects and resumes after the last event.
        It raises an error if no node responds within the client's `timeout`.

        after: resume after the event with this ID.
        remembered: start with the past events that the node retains (its last 10,000).
        """
        return AsyncEvents(self, filter, after, remembered)

    async def list_events(self, filter: EventFilter = {}, *, after: Optional[str] = None, limit: int = 100) -> EventPage:
        """Returns one page of the recent events that the node retains, oldest first.

        after: `next` from the previous page, or an event ID.
        limit: 1 to 1,000.
        """
        query = {**_requests.filter_to_wire(filter), "cursor": after, "limit": limit}
        return EventPage.of(await self._request("GET", "/v1/events", query=query))

    async def list_dead_letters(self, filter: DeadLetterFilter = {}, *, page_size: int = 100) -> AsyncIterator[DeadLetter]:
        """Lists occurrences that have exhausted their attempts, oldest first."""
        async for page in self._pages("/v1/dead-letters", filter, page_size):
            for dead_letter in page["dead_letters"]:
                yield DeadLetter.of(dead_letter)

    async def get_dead_letter(self, id: str) -> DeadLetter:
        return DeadLetter.of(await self._request("GET", resource_path("dead-letters", id)))

    async def delete_dead_letter(self, id: str) -> None:
        await self._request("DELETE", resource_path("dead-letters", id))

    async def replay_dead_letters(
        self, ids: Optional[Sequence[str]] = None, *, filter: Optional[DeadLetterFilter] = None
    ) -> list[Replayed]:
        """Turns dead letters back into tasks that are due now, with their attempts reset.

        Pass either `ids` or `filter`. The filter `{}` matches all dead letters.
        """
        results: list[Replayed] = []
        async for response in self._dead_letter_requests("/v1/dead-letters/replay", ids, filter):
            results += map(Replayed.of, response["replayed"])
        return results

    async def purge_dead_letters(self, ids: Optional[Sequence[str]] = None, *, filter: Optional[DeadLetterFilter] = None) -> int:
        """Deletes dead letters and returns their count.

        Pass either `ids` or `filter`. The filter `{}` matches all dead letters.
        """
        purged = 0
        async for response in self._dead_letter_requests("/v1/dead-letters/purge", ids, filter):
            purged += response["purged"]
        return purged

    async def submit_job(self, payload: Any = "", *, traceparent: Optional[str] = None, **options: Unpack[JobOptions]) -> Submitted:
        """Adds a job to a queue. Returns once a quorum of nodes has it on disk.

        payload: `str`, `bytes` or any JSON-serializable value.
        traceparent: W3C Trace Context header of the trace that the job's runs should join.
        """
        job = _requests.with_idempotency_key({"payload": payload, **options})
        headers = {"traceparent": traceparent} if traceparent else {}
        return Submitted.of(await self._request("POST", "/v1/jobs", job, headers=headers, idempotent=True))

    async def get_job(self, id: str) -> Job:
        """Returns a job's current state. Finished jobs are retained for the queue's `keep` time."""
        return Job.of(await self._request("GET", resource_path("jobs", id)))

    async def wait_for_job(self, id: str, *, timeout: Duration = math.inf) -> Job:
        """Waits for a job to finish and returns it with its `result`.

        After `timeout`, returns the unfinished job instead of raising, so check its `state`.
        """
        return Job.of(await self._wait_for(resource_path("jobs", id), timeout))

    async def list_jobs(self, filter: JobFilter = {}, *, page_size: int = 100) -> AsyncIterator[Job]:
        """Lists jobs without their results, newest first."""
        async for page in self._pages("/v1/jobs", filter, page_size):
            for job in page["jobs"]:
                yield Job.of(job)

    async def cancel_job(self, id: str) -> JobState:
        """Cancels a job, so that no worker starts it again.

        Returns `cancelled`, or `running` if its worker has not stopped yet. Raises `TooLate` if the
        job has already succeeded or failed.
        """
        response: _wire.JobChanged = await self._request("POST", resource_path("jobs", id, "/cancel"), idempotent=True)
        return response["state"]

    async def retry_job(self, id: str) -> None:
        """Requeues a failed or cancelled job immediately, with its attempts reset.

        Raises `Conflict` if the job is in any other state.
        """
        await self._request("POST", resource_path("jobs", id, "/retry"))

    async def read_log(self, id: str, *, run: Optional[int] = None, follow: bool = False) -> AsyncIterator[LogChunk]:
        """Reads the retained log of one job run.

        run: run number, counted from 1. Default: the latest run.
        follow: keep waiting for output until the run ends.
        """
        wait = _LONG_POLL_SECONDS if follow else 0.0
        query = {"run": run, "wait": f"{duration_to_wire(wait)}ms"}
        # Decode incrementally, because a chunk may end in the middle of a UTF-8 sequence.
        decoders = [codecs.getincrementaldecoder("utf-8")("replace") for _ in ("stdout", "stderr")]
        while True:
            page: _wire.Log = await self._request("GET", resource_path("jobs", id, "/logs"), query=query, wait=wait)
            for chunk in page["chunks"]:
                data, stderr = _decode_field(chunk, "text"), chunk.get("stderr", False)
                yield LogChunk(decoders[stderr].decode(data.encode() if isinstance(data, str) else data), stderr)
            if page["ended"] or not (follow or page["chunks"]):
                return
            if page["run"]:
                query.update(run=page["run"], offset=page["next_offset"])

    async def put_queue(self, name: str, **settings: Unpack[QueueSettings]) -> Queue:
        """Creates a queue, or updates the given settings of an existing one."""
        return Queue.of(await self._request("PUT", resource_path("queues", name), _requests.to_wire(settings), idempotent=True))

    async def get_queue(self, name: str) -> Queue:
        return Queue.of(await self._request("GET", resource_path("queues", name)))

    async def delete_queue(self, name: str) -> None:
        """Deletes an empty queue. Raises `Conflict` if it has jobs, including finished ones."""
        await self._request("DELETE", resource_path("queues", name))

    async def drain_worker(self, id: str, *, terminate: bool = False) -> None:
        """Lets a worker finish its current jobs and gives it no new ones.

        terminate: the worker exits after its last job.
        """
        await self._request("POST", resource_path("workers", id, "/drain"), query={"terminate": terminate}, idempotent=True)

    async def resume_worker(self, id: str) -> None:
        """Lets a drained worker claim jobs again."""
        await self._request("POST", resource_path("workers", id, "/resume"), idempotent=True)

    async def put_workflow(self, workflow: Workflow, *, secret: Optional[str] = None, validate_only: bool = False) -> StoredWorkflow:
        """Validates a definition and stores it as a new version if it differs from the latest.

        secret: signs the callbacks that set `signed`.
        """
        path, query = resource_path("workflows", workflow.name), {"validate_only": validate_only}
        headers = {"Boomerang-Secret": secret} if secret else {}
        return StoredWorkflow.of(await self._request("PUT", path, workflow.definition, query=query, headers=headers, idempotent=True))

    async def get_workflow(self, name: str, *, version: Optional[int] = None) -> StoredWorkflow:
        return StoredWorkflow.of(await self._request("GET", resource_path("workflows", name), query={"version": version}))

    async def list_workflows(self, *, page_size: int = 100) -> AsyncIterator[StoredWorkflow]:
        """Lists the latest version of each workflow, sorted by name."""
        async for page in self._pages("/v1/workflows", {}, page_size):
            for item in page["workflows"]:
                yield StoredWorkflow.of(item)

    async def delete_workflow(self, name: str) -> None:
        """Deletes all versions of a workflow. Runs that have already started continue."""
        await self._request("DELETE", resource_path("workflows", name))

    async def start_workflow(
        self, name: str, input: Any = None, *, version: Optional[int] = None, idempotency_key: Optional[str] = None
    ) -> StartedRun:
        """Starts a workflow run.

        idempotency_key: calls with the same key return the same run. Default: a random key.
        """
        body = _requests.with_idempotency_key({"input": input, "version": version, "idempotency_key": idempotency_key})
        return StartedRun.of(await self._request("POST", resource_path("workflows", name, "/runs"), body, idempotent=True))

    async def publish_workflow_event(self, event: str, input: Any = None, *, idempotency_key: Optional[str] = None) -> list[EventRun]:
        """Starts a run of every workflow that has this event in its `events`."""
        body = _requests.with_idempotency_key({"input": input, "idempotency_key": idempotency_key})
        response = await self._request("POST", resource_path("workflow-events", event), body, idempotent=True)
        return [EventRun.of(item) for item in response["runs"]]

    async def get_workflow_run(self, id: str) -> WorkflowRun:
        return WorkflowRun.of(await self._request("GET", resource_path("runs", id)))

    async def wait_for_workflow_run(self, id: str, *, timeout: Duration = math.inf) -> WorkflowRun:
        """Waits for a run to finish and returns it with its `output`.

        After `timeout`, returns the unfinished run instead of raising, so check its `state`.
        """
        return WorkflowRun.of(await self._wait_for(resource_path("runs", id), timeout))

    async def list_workflow_runs(self, filter: RunFilter = {}, *, page_size: int = 100) -> AsyncIterator[WorkflowRun]:
        """Lists workflow runs, newest first."""
        async for page in self._pages("/v1/runs", filter, page_size):
            for item in page["runs"]:
                yield WorkflowRun.of(item)

    async def list_workflow_steps(self, id: str, filter: StepFilter = {}, *, page_size: int = 100) -> AsyncIterator[RunStep]:
        async for page in self._pages(resource_path("runs", id, "/steps"), filter, page_size):
            for item in page["steps"]:
                yield RunStep.of(item)

    async def get_workflow_history(self, id: str, *, page_size: int = 100) -> AsyncIterator[RunEntry]:
        """Lists a run's history entries, oldest first."""
        async for page in self._pages(resource_path("runs", id, "/history"), {}, page_size):
            for item in page["entries"]:
                yield RunEntry.of(item)

    async def cancel_workflow_run(self, id: str, *, step: Optional[str] = None, reason: Optional[str] = None) -> CancelledRun:
        """Cancels a workflow run, or one of its steps. The `finally` step still runs.

        Raises `TooLate` if the run or step has already finished with another outcome.
        """
        body = _requests.to_wire({"step": step, "reason": reason})
        return CancelledRun.of(await self._request("POST", resource_path("runs", id, "/cancel"), body, idempotent=True))

    async def pause_workflow_run(self, id: str) -> WorkflowRun:
        """Stops a run from starting new steps. Steps in progress continue."""
        return WorkflowRun.of(await self._request("POST", resource_path("runs", id, "/pause"), idempotent=True))

    async def resume_workflow_run(self, id: str) -> WorkflowRun:
        return WorkflowRun.of(await self._request("POST", resource_path("runs", id, "/resume"), idempotent=True))

    async def retry_workflow_run(self, id: str, *, step: Optional[str] = None) -> WorkflowRun:
        """Restarts a finished run.

        Reruns the failed and cancelled steps, `step` if given, and all steps that depend on them.
        """
        return WorkflowRun.of(await self._request("POST", resource_path("runs", id, "/retry"), _requests.to_wire({"step": step})))

    async def signal_workflow_run(self, id: str, name: str, payload: Any = None) -> None:
        """Sends a signal to a run. Only the first signal with a given name takes effect.

        The payload becomes the output of the step that waits for the signal, even if that step
        starts later.
        """
        await self._request("POST", resource_path("runs", id, f"/signals/{quote(name, safe='')}"), {"payload": payload}, idempotent=True)

    async def approve_step(self, id: str, step: str, *, comment: str = "") -> None:
        """Approves a step. Raises `Conflict` if the step is not waiting for approval yet."""
        await self._request("POST", resource_path("runs", id, f"/steps/{quote(step, safe='')}/approve"), {"comment": comment})

    async def reject_step(self, id: str, step: str, *, comment: str = "") -> None:
        """Fails a step that is waiting for approval."""
        await self._request("POST", resource_path("runs", id, f"/steps/{quote(step, safe='')}/reject"), {"comment": comment})

    async def complete_step(self, token: str, *, output: Any = None, error: Optional[str] = None) -> None:
        """Completes the step that is waiting for this token, or fails it if `error` is given."""
        await self._request("POST", "/v1/runs/complete", _requests.to_wire({"token": token, "output": output, "error": error}))

    async def _wait_for(self, path: str, timeout: Duration) -> Any:
        deadline = monotonic() + to_seconds(timeout)
        while True:
            wait = max(0.0, min(_LONG_POLL_SECONDS, deadline - monotonic()))
            resource = await self._request("GET", path, query={"wait": f"{duration_to_wire(wait)}ms"}, wait=wait)
            if resource["state"] in ("succeeded", "failed", "cancelled") or monotonic() >= deadline:
                return resource

    async def _schedule_batch(self, batch: list[_wire.NewTask]) -> list[Union[Scheduled, BoomerangError]]:
        response = await self._request("POST", _BATCH_PATH, {"tasks": batch}, idempotent=True)
        results = [_requests.batch_result(item) for item in response["results"]]
        attempts = self._attempts(idempotent=True)
        while True:
            retryable = [(index, error) for index, error in enumerate(results) if isinstance(error, (MaybeDone, *NOT_EXECUTED))]
            if not retryable:
                return results
            try:
                await asyncio.sleep(attempts.retry_delay(retryable[0][1]))
                response = await self._request("POST", _BATCH_PATH, {"tasks": [batch[index] for index, _ in retryable]}, idempotent=True)
            except BoomerangError:
                # The retry failed or timed out, so each task keeps its latest result.
                return results
            for (index, _), item in zip(retryable, response["results"]):
                results[index] = _requests.batch_result(item)

    async def _pages(self, path: str, filter: Mapping[str, Any], page_size: int) -> AsyncIterator[Any]:
        wire = {**_requests.filter_to_wire(filter), "limit": page_size}
        while True:
            page = await self._request("GET", path, query=wire)
            yield page
            if page.get("next") is None:
                return
            wire["cursor"] = page["next"]

    async def _dead_letter_requests(
        self, path: str, ids: Optional[Sequence[str]], filter: Optional[DeadLetterFilter]
    ) -> AsyncIterator[Any]:
        """Applies a bulk operation to the selected dead letters, yielding each page's response."""
        if ids is not None:
            for start in range(0, len(ids), 1_000):
                yield await self._request("POST", path, {"ids": ids[start : start + 1_000]})
            return
        if filter is None:
            raise TypeError("no dead letters selected: pass ids or filter (filter={} selects all)")
        wire = _requests.filter_to_wire(filter)
        while True:
            response = await self._request("POST", path, {"filter": wire})
            yield response
            if response.get("next") is None:
                return
            wire["cursor"] = response["next"]

    async def _request(
        self,
        method: str,
        path: str,
        body: Optional[object] = None,
        *,
        query: Mapping[str, Any] = {},
        headers: Mapping[str, str] = {},
        idempotent: bool = False,
        wait: float = 0.0,
        single_attempt_timeout: Optional[float] = None,
    ) -> Any:
        """Sends a request with retries and returns the decoded response body.

        idempotent: also retry if the outcome is unknown. GET requests always do.
        wait: seconds that the node may long-poll, added to the timeouts.
        single_attempt_timeout: if set, disables retries and limits the attempt to this many
            seconds. For callers that have their own retry loop.
        """
        content = None if body is None else _requests.encode(body)
        # Single attempts are a worker's polls and heartbeats, which would clutter the trace.
        if single_attempt_timeout is None:
            headers = {**_tracing.request_headers(), **headers}
        attempts = self._attempts(idempotent=idempotent or method == "GET", redirects=self._redirects and path != _BATCH_PATH, wait=wait)
        while True:
            prefer = {"Prefer": "redirect"} if attempts.prefers_redirect else {}
            try:
                response = await self._http.request(
                    method,
                    attempts.url + path,
                    content=content,
                    params=_requests.query(self._namespace, query),
                    headers={**self._headers, **headers, **prefer},
                    timeout=min(attempts.timeout, single_attempt_timeout or math.inf),
                    # A caller-supplied `httpx` client may be set to follow redirects, which could
                    # lead to any host.
                    follow_redirects=False,
                )
                if response.is_success:
                    return response.json() if response.content else None
                if response.status_code == 307 and attempts.prefers_redirect:
                    attempts.follow(response.headers.get("Location", ""))
                    continue
                error = _requests.error_from_response(response)
            except httpx.TransportError as transport_error:
                error = _requests.error_from_transport(transport_error, attempts.url)
            if single_attempt_timeout is not None:
                if isinstance(error, (MaybeDone, *NOT_EXECUTED)):
                    self._nodes.rotate_from(attempts.url)
                raise error
            await asyncio.sleep(attempts.retry_delay(error))

    def _open_event_stream(self, attempts: Attempts, filter: EventFilter, after: str) -> AbstractAsyncContextManager[httpx.Response]:
        """Opens the server-sent event stream, starting after the event with ID `after`."""
        return self._http.stream(
            "GET",
            attempts.url + "/v1/events",
            params=_requests.query(self._namespace, _requests.filter_to_wire(filter)),
            headers={**self._headers, "Accept": "text/event-stream", "Last-Event-ID": after},
            timeout=httpx.Timeout(attempts.timeout, read=_stream.IDLE_TIMEOUT),
        )

    def _attempts(self, *, idempotent: bool, redirects: bool = False, wait: float = 0.0) -> Attempts:
        return Attempts(
            self._nodes,
            idempotent=idempotent,
            timeout=self._timeout + wait,
            attempt_timeout=self._attempt_timeout + wait,
            redirects=redirects,
        )
