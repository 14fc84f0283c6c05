from __future__ import annotations

import asyncio
import codecs
import math
import secrets
import ssl
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import datetime
from time import monotonic
from typing import (
    TYPE_CHECKING,
    Any,
    Unpack,
)
from urllib.parse import quote

from . import _requests, _tracing
from ._coalescer_async import AsyncCoalescer, Group, send_alone
from ._concurrency import AsyncRuntime
from ._credentials_async import AsyncRenewableKey
from ._events_async import AsyncEvents
from ._http_async import AsyncConnection, AsyncHttp, Traffic
from ._leaders import slot_of
from ._output import LogChunk
from ._protocol import Response, decode_field, format_headers
from ._requests import check_options, is_key, resource_path
from ._retries import LONG_POLL_SECONDS_MIN, RETRYABLE, Attempts, Claim, Nodes, changes_state
from ._times import Duration, Instant, duration_to_wire, parse_timestamp, to_seconds
from .builder import Workflow
from .errors import BoomerangError, InvalidRequest, Overloaded
from .models import (
    BulkChange,
    Cancelled,
    Created,
    DeadLetter,
    DeadLetterFilter,
    Destination,
    DestinationSettings,
    EventFilter,
    EventPage,
    EventRun,
    Job,
    JobAttempt,
    JobChange,
    JobFilter,
    JobOptions,
    JobStep,
    KeyOverrides,
    NewJob,
    NewJobStep,
    NewTask,
    Occurrence,
    Paused,
    Preview,
    Queue,
    QueueKey,
    QueueSettings,
    Replayed,
    Rescheduled,
    Retried,
    Run,
    RunCancelled,
    RunCreated,
    RunFilter,
    RunHistoryEntry,
    RunOptions,
    RunStep,
    Schedule,
    ScheduleOptions,
    ScheduleStored,
    StepFilter,
    StepsRecorded,
    StoredWorkflow,
    Task,
    TaskAttempt,
    TaskFilter,
    TaskOptions,
    TaskUpdate,
    Timetable,
    Triggered,
    Updated,
)

if TYPE_CHECKING:
    from . import _wire

# Short enough to stay below typical proxy timeouts.
_LONG_POLL_SECONDS_MAX = 20.0
# Limits a client with many waits to about 100 long polls a second.
_LONG_POLL_SECONDS_PER_WAIT = 0.01
# Less than the 5 minutes for which the cluster remembers a request ID.
_STATE_CHANGE_SECONDS_MAX = 240.0
_BULK_POLL_SECONDS = 0.5


class AsyncBoomerang:
    """A Boomerang client. Share one across the program; it reuses connections until it is closed.

    The client retries a failed request, on the next node if `url` lists several, unless a retry
    could execute the request twice. Methods raise a subclass of `BoomerangError` on failure.

    Concurrent `create_task` and `create_job` calls share requests. Each call still has its own
    result, errors and retries.

    The `id` of a task, job or run may be `key:` followed by its key, which selects the latest item
    with that key. Then also pass a job's `queue` (default: `default`) or a run's `workflow`.
    """

    def __init__(
        self,
        url: str | Sequence[str] = "http://127.0.0.1:9974",
        *,
        client: str | None = None,
        password: str | None = None,
        key: str | Callable[[], Awaitable[str] | str] | None = None,
        namespace: str | None = None,
        timeout: Duration = "30s",
        attempt_timeout: Duration = "10s",
        hedge_delay: Duration | None = "400ms",
        redirects: bool = False,
        ssl_context: ssl.SSLContext | None = None,
        proxy: str | None = None,
    ) -> None:
        """
        url: HTTP address of one or more nodes. Any node can serve any request.
        client, password: credentials for basic authentication. `boomerang dev` needs none.
        key: an API key or a JWT, instead of `client` and `password`. A function that returns one is
            called again before a JWT expires, and when a node responds with 401.
        namespace: defaults to the namespace in which the client has a role.
        timeout: time limit for a whole call, including retries.
        attempt_timeout: time limit for one HTTP request, including connecting.
        hedge_delay: if a call that is safe to repeat has no response after this time, it is also
            sent to the next node, and the first response wins. `None` turns this off.
        redirects: follow redirects to the leader if its address is in `url`. By default, the node
            that receives a request forwards it to the leader.
        ssl_context: for a private CA or a client certificate. Default: the system's CAs.
        proxy: an `http://` proxy URL, or `""` for none. Default: from the environment variables
            `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`.
        """
        # Lets an app build an equal client of the other kind.
        self._options = {name: value for name, value in locals().items() if name != "self"}
        self._key = AsyncRenewableKey(key) if callable(key) else None
        self._nodes = Nodes([url] if isinstance(url, str) else url)
        self._headers = {
            "Content-Type": "application/json",
            **_requests.authorization(client, password, "" if callable(key) else key),
        }
        format_headers(self._headers)  # Raises if a value is invalid.
        self._namespace = namespace
        self._default_query = _requests.target("", {"namespace": namespace})
        self._timeout = to_seconds(timeout, "timeout")
        self._attempt_timeout = to_seconds(attempt_timeout, "attempt_timeout")
        self._hedge_delay = (
            math.inf if hedge_delay is None else to_seconds(hedge_delay, "hedge_delay")
        )
        if self._hedge_delay <= 0:
            raise ValueError("hedge_delay must be greater than 0: to turn off hedging, pass None")
        self._redirects = redirects
        self._http = AsyncHttp(self._nodes.urls, ssl_context, proxy)
        self._coalescer: AsyncCoalescer | None = None
        self._long_polls: set[object] = set()

    async def __aenter__(self) -> AsyncBoomerang:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Closes the connections. Requests that are in flight still finish."""
        self._http.close()

    async def create_task(self, payload: Any = "", **options: Unpack[TaskOptions]) -> Created:
        """Creates a task. Returns once a quorum of nodes has it on disk.

        payload: `str`, `bytes` or any JSON-serializable value.
        options: see `TaskOptions`. `delay`, `due` or `every` sets the due time, and `callback` sets
            the receiver.
        """
        check_options(options, TaskOptions)
        return await self._create("tasks", _requests.new_task({"payload": payload, **options}))

    async def create_tasks(self, tasks: Iterable[NewTask]) -> list[Created | BoomerangError]:
        """Creates tasks in batches of up to 1,000 tasks or 1 MB.

        Returns one result or error per task, in input order. Tasks that fail with a transient
        error, such as `Overloaded`, are retried.

        A malformed task fails its whole batch and raises `InvalidRequest`; earlier batches remain
        stored. To repeat the call safely after that, give each task your own `idempotency_key`.
        """
        return await self._create_all(
            "tasks", (_requests.new_task(check_options(task, NewTask)) for task in tasks)
        )

    async def get_task(self, id: str) -> Task:
        """Returns a task's current state. A finished task is retained for one day by default."""
        return Task.of(await self._request("GET", resource_path("tasks", id)))

    async def list_task_attempts(self, id: str) -> list[TaskAttempt]:
        """Returns the last ten attempts of the latest occurrence that has any, newest first."""
        response = await self._request("GET", resource_path("tasks", id, "/attempts"))
        return [TaskAttempt.of(item) for item in response["attempts"]]

    async def get_task_history(self, id: str) -> list[Occurrence]:
        """Returns the outcomes of the task's finished occurrences (due times), newest first.

        The history remains available after the task finishes, for one day by default.
        """
        response = await self._request("GET", resource_path("tasks", id, "/history"))
        return [Occurrence.of(item) for item in response["occurrences"]]

    async def get_task_next_times(self, id: str, *, limit: int = 10) -> list[datetime]:
        """Returns the task's upcoming due times as currently known, or none while it is paused.

        limit: 1 to 1,000.
        """
        response = await self._request(
            "GET", resource_path("tasks", id, "/next-times"), query={"limit": limit}
        )
        return [parse_timestamp(item) for item in response["times"]]

    async def list_tasks(
        self, filter: TaskFilter = {}, *, page_size: int = 100
    ) -> AsyncIterator[Task]:
        """Lists tasks, including finished ones unless the filter excludes them. Pages load lazily.

        page_size: 1 to 1,000.
        """
        check_options(filter, TaskFilter)
        async for page in self._pages("/v1/tasks", filter, page_size):
            for task in page["tasks"]:
                yield Task.of(task)

    async def update_task(
        self, id: str, *, expected_version: int | None = None, **fields: Unpack[TaskUpdate]
    ) -> Updated:
        """Updates the given fields. Raises `TooLate` if the task is running or has finished.

        expected_version: raise `Conflict` unless the task still has this version.
        """
        check_options(fields, TaskUpdate)
        headers = {} if expected_version is None else {"If-Match": f'"v{expected_version}"'}
        return Updated.of(
            await self._request(
                "PATCH", resource_path("tasks", id), _requests.to_wire(fields), headers=headers
            )
        )

    async def cancel_task(self, id: str) -> Cancelled:
        """Cancels a task, so that no further attempt starts. Check `in_flight` in the result.

        Raises `TooLate` if the task has already succeeded or failed.
        """
        return Cancelled.of(await self._request("POST", resource_path("tasks", id, "/cancel")))

    async def retry_task(self, id: str) -> Retried:
        """Makes a failed task due now, with its attempts reset. Raises `Conflict` otherwise."""
        return Retried.of(await self._request("POST", resource_path("tasks", id, "/retry")))

    async def cancel_tasks(
        self,
        filter: TaskFilter = {},
        *,
        all: bool = False,
        dry_run: bool = False,
        wait: bool = True,
    ) -> BulkChange:
        """Cancels the matching tasks. Check the result's `state` and counts.

        all: allow an empty filter, which selects everything that this client may change.
        dry_run: only count the matches, in `found`.
        wait: if false, return while the change may still be running. See `get_bulk_change`.
        """
        check_options(filter, TaskFilter)
        return await self._bulk("/v1/tasks/cancel", filter, all, dry_run, wait)

    async def retry_tasks(
        self,
        filter: TaskFilter = {},
        *,
        all: bool = False,
        dry_run: bool = False,
        wait: bool = True,
    ) -> BulkChange:
        """Retries the matching tasks. See `cancel_tasks` for the options."""
        check_options(filter, TaskFilter)
        return await self._bulk("/v1/tasks/retry", filter, all, dry_run, wait)

    async def pause_task(self, id: str) -> Paused:
        """Pauses a task.

        A recurring task skips the due times that pass while it is paused. A one-time task that
        became due meanwhile fires as soon as it is resumed.
        """
        return Paused.of(await self._request("POST", resource_path("tasks", id, "/pause")))

    async def resume_task(self, id: str) -> Paused:
        return Paused.of(await self._request("POST", resource_path("tasks", id, "/resume")))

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
        response = await self._request("POST", resource_path("tasks", id, "/backfill"), time_range)
        return int(response["occurrences"])

    async def put_schedule(self, name: str, **options: Unpack[ScheduleOptions]) -> ScheduleStored:
        """Creates or replaces a schedule, which calls back, submits a job or starts a run.

        The call is idempotent, so a program can make it on every start.

        name: up to 128 bytes, unique per client.
        """
        check_options(options, ScheduleOptions)
        return ScheduleStored.of(
            await self._request("PUT", resource_path("schedules", name), _requests.to_wire(options))
        )

    async def get_schedule(self, name: str) -> Schedule:
        return Schedule.of(await self._request("GET", resource_path("schedules", name)))

    async def list_schedules(
        self, filter: TaskFilter = {}, *, page_size: int = 100
    ) -> AsyncIterator[Schedule]:
        """Lists schedules, sorted by name unless the filter implies another order.

        page_size: 1 to 1,000.
        """
        check_options(filter, TaskFilter)
        async for page in self._pages("/v1/schedules", filter, page_size):
            for item in page["schedules"]:
                yield Schedule.of(item)

    async def delete_schedule(self, name: str) -> None:
        """Deletes a schedule. An attempt that is in flight may still be delivered."""
        await self._request("DELETE", resource_path("schedules", name))

    async def preview_schedule(
        self,
        *,
        name: str | None = None,
        from_: Instant | None = None,
        limit: int = 10,
        viewer_zone: str | None = None,
        **timetable: Unpack[Timetable],
    ) -> Preview:
        """Computes the due times strictly after `from_` (default: now). Stores nothing.

        timetable: the timing options of `put_schedule`.
        name: the schedule's intended name, which seeds the offsets of `spread` and the pseudorandom
            values that `H` and `~` stand for in cron expressions.
        """
        check_options(timetable, Timetable)
        body = _requests.to_wire(
            {**timetable, "name": name, "from": from_, "limit": limit, "viewer_zone": viewer_zone}
        )
        return Preview.of(
            await self._request("POST", "/v1/schedules/preview", body, idempotent=True)
        )

    async def get_schedule_next_times(
        self,
        name: str,
        *,
        from_: Instant | None = None,
        limit: int = 10,
        viewer_zone: str | None = None,
    ) -> Preview:
        """Like `preview_schedule`, but for a stored schedule."""
        query = {"from": from_, "limit": limit, "viewer_zone": viewer_zone}
        return Preview.of(
            await self._request("GET", resource_path("schedules", name, "/next-times"), query=query)
        )

    async def get_schedule_history(
        self, name: str, *, page_size: int = 100
    ) -> AsyncIterator[Occurrence]:
        """Lists the outcome of each past due time, newest first, with the reason for any skip."""
        async for page in self._pages(resource_path("schedules", name, "/history"), {}, page_size):
            for item in page["occurrences"]:
                yield Occurrence.of(item)

    async def backfill_schedule(self, name: str, from_: Instant, until: Instant) -> int:
        """Like `backfill_task`, but by schedule name.

        A schedule can backfill up to 100,000 occurrences, which are delivered one at a time.
        """
        time_range = _requests.to_wire({"from": from_, "until": until})
        path = resource_path("schedules", name, "/backfill")
        response = await self._request("POST", path, time_range)
        return int(response["occurrences"])

    async def pause_schedule(self, name: str, *, note: str | None = None) -> Paused:
        """Pauses a schedule. Due times that pass while it is paused are skipped.

        note: appears as `pause_note` until the schedule is resumed.
        """
        return Paused.of(
            await self._request(
                "POST", resource_path("schedules", name, "/pause"), query={"note": note}
            )
        )

    async def resume_schedule(self, name: str) -> Paused:
        return Paused.of(await self._request("POST", resource_path("schedules", name, "/resume")))

    async def trigger_schedule(self, name: str) -> Triggered:
        """Runs the schedule's target once, now. Its regular due times do not change."""
        return Triggered.of(
            await self._request("POST", resource_path("schedules", name, "/trigger"))
        )

    async def put_destination(
        self, name: str, **settings: Unpack[DestinationSettings]
    ) -> Destination:
        """Creates or replaces a destination. The change also applies to existing tasks.

        Omitted `secrets` and `headers` are kept, unless the origin of `url` changes, which requires
        passing them again. Other omitted settings are reset to their defaults.
        """
        check_options(settings, DestinationSettings)
        return Destination.of(
            await self._request(
                "PUT", resource_path("destinations", name), _requests.to_wire(settings)
            )
        )

    async def get_destination(self, name: str) -> Destination:
        return Destination.of(await self._request("GET", resource_path("destinations", name)))

    async def list_destinations(self) -> list[Destination]:
        return [
            Destination.of(item)
            for item in (await self._request("GET", "/v1/destinations"))["destinations"]
        ]

    async def delete_destination(self, name: str) -> None:
        """Deletes a destination. Attempts of the tasks that still refer to it fail."""
        await self._request("DELETE", resource_path("destinations", name))

    async def pause_destination(self, name: str) -> Destination:
        """Makes due tasks wait, without using an attempt, until the destination is resumed."""
        return Destination.of(
            await self._request("POST", resource_path("destinations", name, "/pause"))
        )

    async def resume_destination(self, name: str) -> Destination:
        return Destination.of(
            await self._request("POST", resource_path("destinations", name, "/resume"))
        )

    def events(
        self, filter: EventFilter = {}, *, after: str | None = None, include_past: bool = False
    ) -> AsyncEvents:
        """Streams new events until the stream is stopped.

        If the connection closes or fails, the client reconnects and resumes after the last event.
        It raises an error if no node responds within the client's `timeout`.

        after: resume after the event with this ID.
        include_past: start with the past events that the node retains (its last 10,000).
        """
        check_options(filter, EventFilter)
        return AsyncEvents(self, filter, after, include_past)

    async def list_events(
        self, filter: EventFilter = {}, *, after: str | None = None, limit: int = 100
    ) -> EventPage:
        """Returns one page of the recent events that the node retains, oldest first.

        after: `next` from the previous page, or an event ID.
        limit: 1 to 1,000.
        """
        check_options(filter, EventFilter)
        query = {**_requests.filter_to_wire(filter), "cursor": after, "limit": limit}
        return EventPage.of(await self._request("GET", "/v1/events", query=query))

    async def list_dead_letters(
        self, filter: DeadLetterFilter = {}, *, page_size: int = 100
    ) -> AsyncIterator[DeadLetter]:
        """Lists occurrences that have exhausted their attempts, oldest first."""
        check_options(filter, DeadLetterFilter)
        async for page in self._pages("/v1/dead-letters", filter, page_size):
            for dead_letter in page["dead_letters"]:
                yield DeadLetter.of(dead_letter)

    async def get_dead_letter(self, id: str) -> DeadLetter:
        return DeadLetter.of(await self._request("GET", resource_path("dead-letters", id)))

    async def delete_dead_letter(self, id: str) -> None:
        await self._request("DELETE", resource_path("dead-letters", id))

    async def replay_dead_letter(self, id: str) -> Replayed:
        """Turns a dead letter back into a task or job that is due now, with its attempts reset."""
        return Replayed.of(
            await self._request("POST", resource_path("dead-letters", id, "/replay"))
        )

    async def replay_dead_letters(
        self,
        filter: DeadLetterFilter = {},
        *,
        all: bool = False,
        dry_run: bool = False,
        wait: bool = True,
    ) -> BulkChange:
        """Replays the matching dead letters. See `cancel_tasks` for the options."""
        check_options(filter, DeadLetterFilter)
        return await self._bulk("/v1/dead-letters/replay", filter, all, dry_run, wait)

    async def purge_dead_letters(
        self,
        filter: DeadLetterFilter = {},
        *,
        all: bool = False,
        dry_run: bool = False,
        wait: bool = True,
    ) -> BulkChange:
        """Deletes the matching dead letters. See `cancel_tasks` for the options."""
        check_options(filter, DeadLetterFilter)
        return await self._bulk("/v1/dead-letters/purge", filter, all, dry_run, wait)

    async def create_job(
        self, payload: Any = "", *, traceparent: str | None = None, **options: Unpack[JobOptions]
    ) -> Created:
        """Adds a job to a queue. Returns once a quorum of nodes has it on disk.

        payload: `str`, `bytes` or any JSON-serializable value.
        traceparent: W3C Trace Context header of the trace that the job's attempts should join.
        """
        check_options(options, JobOptions)
        return await self._create(
            "jobs", _requests.with_idempotency_key({"payload": payload, **options}), traceparent
        )

    async def create_jobs(self, jobs: Iterable[NewJob]) -> list[Created | BoomerangError]:
        """Like `create_tasks`, but for jobs. Each batch holds jobs of one queue, in input order."""
        return await self._create_all(
            "jobs", (_requests.with_idempotency_key(check_options(job, NewJob)) for job in jobs)
        )

    async def get_job(self, id: str, *, queue: str | None = None) -> Job:
        """Returns a job's current state. Finished jobs are retained for the queue's `keep` time."""
        return Job.of(await self._request("GET", resource_path("jobs", id), query={"queue": queue}))

    async def wait_for_job(
        self, id: str, *, timeout: Duration | None = None, queue: str | None = None
    ) -> Job:
        """Waits for a job to finish and returns it with its `result`.

        After `timeout`, returns the unfinished job instead of raising, so check its `state`.
        """
        return Job.of(await self._wait_for("jobs", id, {"queue": queue}, timeout))

    async def list_jobs(
        self, filter: JobFilter = {}, *, page_size: int = 100
    ) -> AsyncIterator[Job]:
        """Lists jobs without their results, newest first."""
        check_options(filter, JobFilter)
        async for page in self._pages("/v1/jobs", filter, page_size):
            for job in page["jobs"]:
                yield Job.of(job)

    async def list_job_attempts(self, id: str, *, queue: str | None = None) -> list[JobAttempt]:
        """Returns a job's attempts, newest first."""
        response = await self._request(
            "GET", resource_path("jobs", id, "/attempts"), query={"queue": queue}
        )
        return [JobAttempt.of(item) for item in response["attempts"]]

    async def list_job_steps(
        self,
        id: str,
        *,
        without_results: bool = False,
        page_size: int = 100,
        queue: str | None = None,
    ) -> AsyncIterator[JobStep]:
        """Lists the durable steps that a job's handler has stored."""
        if is_key(id):
            id = (await self.get_job(id, queue=queue)).id
        async for page in self._pages(
            resource_path("jobs", id, "/steps"), {"without_results": without_results}, page_size
        ):
            for step in page["steps"]:
                yield JobStep.of(step)

    async def signal_job(
        self,
        id: str,
        name: str,
        payload: Any = None,
        *,
        idempotency_key: str | None = None,
        queue: str | None = None,
    ) -> None:
        """Sends a signal, which is kept until the job waits. Raises `TooLate` once it has ended."""
        path = resource_path("jobs", id, f"/signals/{quote(name, safe='')}")
        body = {"payload": payload, "idempotency_key": idempotency_key or str(uuid.uuid4())}
        await self._request("POST", path, body, query={"queue": queue})

    async def record_job_steps(
        self, id: str, token: str, steps: Iterable[NewJobStep]
    ) -> StepsRecorded:
        """Stores the steps that are new, under a lease. Returns the stored state of all."""
        return StepsRecorded.of(
            await self._record_steps(
                id, token, [_requests.to_wire(check_options(step, NewJobStep)) for step in steps]
            )
        )

    async def suspend_job(self, id: str, token: str) -> None:
        """Ends a lease without using an attempt. The job waits until a pending step has ended."""
        await self._request("POST", resource_path("jobs", id, "/suspend"), {"token": token})

    async def update_job(
        self, id: str, *, queue: str | None = None, **fields: Unpack[JobChange]
    ) -> Rescheduled:
        """Updates the given fields. Raises `TooLate` if the job is running or has finished."""
        check_options(fields, JobChange)
        body = _requests.to_wire(fields)
        return Rescheduled.of(
            await self._request("PATCH", resource_path("jobs", id), body, query={"queue": queue})
        )

    async def cancel_job(self, id: str, *, queue: str | None = None) -> Cancelled:
        """Cancels a job, so that no worker starts it again. Check `in_flight` in the result.

        Raises `TooLate` if the job has already succeeded or failed.
        """
        path = resource_path("jobs", id, "/cancel")
        return Cancelled.of(await self._request("POST", path, query={"queue": queue}))

    async def retry_job(self, id: str, *, queue: str | None = None, force: bool = False) -> Retried:
        """Makes a job due now. A failed or cancelled job gets all its attempts again.

        A `retrying` job skips its backoff. Raises `Conflict` if the job is in any other state.

        force: retry the job even if it has `may_be_undone`.
        """
        path = resource_path("jobs", id, "/retry")
        body = {"force": True} if force else None
        return Retried.of(await self._request("POST", path, body, query={"queue": queue}))

    async def cancel_jobs(
        self, filter: JobFilter = {}, *, all: bool = False, dry_run: bool = False, wait: bool = True
    ) -> BulkChange:
        """Cancels the matching jobs. See `cancel_tasks` for the options."""
        check_options(filter, JobFilter)
        return await self._bulk("/v1/jobs/cancel", filter, all, dry_run, wait)

    async def retry_jobs(
        self,
        filter: JobFilter = {},
        *,
        all: bool = False,
        dry_run: bool = False,
        wait: bool = True,
        force: bool = False,
    ) -> BulkChange:
        """Retries the matching jobs. See `cancel_tasks` and `retry_job` for the options."""
        check_options(filter, JobFilter)
        return await self._bulk("/v1/jobs/retry", filter, all, dry_run, wait, force)

    async def read_job_log(
        self,
        id: str,
        *,
        claim: int | None = None,
        follow: bool = False,
        queue: str | None = None,
    ) -> AsyncIterator[LogChunk]:
        """Reads the retained log of one attempt.

        claim: the attempt's `claim`. Default: the latest attempt.
        follow: keep waiting for output until the attempt ends.
        """
        if is_key(id):
            id = (await self.get_job(id, queue=queue)).id
        query: dict[str, Any] = {"claim": claim}
        # Decode incrementally, because a chunk may end in the middle of a UTF-8 sequence.
        decoders = [codecs.getincrementaldecoder("utf-8")("replace") for _ in ("stdout", "stderr")]
        while True:
            page: _wire.JobLog = await self._long_poll(
                resource_path("jobs", id, "/logs"), query, math.inf if follow else 0.0
            )
            for chunk in page["chunks"]:
                data = decode_field(chunk, "text")
                stderr = chunk.get("stderr", False)
                yield LogChunk(
                    decoders[stderr].decode(data.encode() if isinstance(data, str) else data),
                    stderr,
                )
            if page["ended"] or not (follow or page["chunks"]):
                return
            if page["claim"]:
                query.update(claim=page["claim"], offset=page["next_offset"])

    async def put_queue(self, name: str, **settings: Unpack[QueueSettings]) -> Queue:
        """Creates a queue, or updates the given settings of an existing one."""
        check_options(settings, QueueSettings)
        return Queue.of(
            await self._request("PUT", resource_path("queues", name), _requests.to_wire(settings))
        )

    async def get_queue(self, name: str) -> Queue:
        return Queue.of(await self._request("GET", resource_path("queues", name)))

    async def delete_queue(self, name: str) -> None:
        """Deletes an empty queue. Raises `Conflict` if it has jobs, including finished ones."""
        await self._request("DELETE", resource_path("queues", name))

    async def list_queue_keys(
        self,
        name: str,
        *,
        key: str | None = None,
        overridden: bool = False,
        limit: int | None = None,
    ) -> list[QueueKey]:
        """Returns a queue's concurrency keys, with the longest backlog first.

        key: return only this key.
        overridden: return only keys that have overrides.
        limit: 1 to 1,000. Default: 100.
        """
        query = {"key": key, "overridden": overridden, "limit": limit}
        response = await self._request("GET", resource_path("queues", name, "/keys"), query=query)
        return [QueueKey.of(item) for item in response["keys"]]

    async def put_queue_key(
        self, name: str, key: str, **overrides: Unpack[KeyOverrides]
    ) -> QueueKey:
        """Overrides the queue's limits for one concurrency key. Replaces its earlier overrides."""
        check_options(overrides, KeyOverrides)
        return QueueKey.of(
            await self._request(
                "PUT", _requests.queue_key_path(name, key), _requests.to_wire(overrides)
            )
        )

    async def delete_queue_key(self, name: str, key: str) -> None:
        """Removes a concurrency key's overrides, and ends a block that a worker has put on it."""
        await self._request("DELETE", _requests.queue_key_path(name, key))

    async def drain_worker(self, id: str, *, terminate: bool = False) -> None:
        """Lets a worker finish its current jobs and gives it no new ones.

        terminate: the worker exits after its last job.
        """
        await self._request(
            "POST", resource_path("workers", id, "/drain"), query={"terminate": terminate}
        )

    async def resume_worker(self, id: str) -> None:
        """Lets a drained worker claim jobs again."""
        await self._request("POST", resource_path("workers", id, "/resume"))

    async def put_workflow(
        self, workflow: Workflow, *, secret: str | None = None, validate_only: bool = False
    ) -> StoredWorkflow:
        """Validates a definition and stores it as a new version if it differs from the latest.

        secret: signs the callbacks that set `signed`.
        """
        path = resource_path("workflows", workflow.name)
        query = {"validate_only": validate_only}
        headers = {"Boomerang-Secret": secret} if secret else {}
        return StoredWorkflow.of(
            await self._request("PUT", path, workflow.definition, query=query, headers=headers)
        )

    async def get_workflow(self, name: str, *, version: int | None = None) -> StoredWorkflow:
        return StoredWorkflow.of(
            await self._request("GET", resource_path("workflows", name), query={"version": version})
        )

    async def list_workflows(self, *, page_size: int = 100) -> AsyncIterator[StoredWorkflow]:
        """Lists the latest version of each workflow, sorted by name."""
        async for page in self._pages("/v1/workflows", {}, page_size):
            for item in page["workflows"]:
                yield StoredWorkflow.of(item)

    async def delete_workflow(self, name: str) -> None:
        """Deletes all versions of a workflow. Runs that have already started continue."""
        await self._request("DELETE", resource_path("workflows", name))

    async def create_run(
        self, workflow: str, input: Any = None, **options: Unpack[RunOptions]
    ) -> RunCreated:
        """Creates a run of a stored workflow. Returns once a quorum of nodes has it on disk."""
        check_options(options, RunOptions)
        body = _requests.with_idempotency_key({"workflow": workflow, "input": input, **options})
        return RunCreated.of(await self._request("POST", "/v1/runs", body, idempotent=True))

    async def publish_workflow_event(
        self, event: str, input: Any = None, *, idempotency_key: str | None = None
    ) -> list[EventRun]:
        """Starts a run of every workflow that has this event in its `events`."""
        body = _requests.with_idempotency_key({"input": input, "idempotency_key": idempotency_key})
        response = await self._request(
            "POST", resource_path("workflow-events", event), body, idempotent=True
        )
        return [EventRun.of(item) for item in response["runs"]]

    async def get_run(self, id: str, *, workflow: str | None = None) -> Run:
        return Run.of(
            await self._request("GET", resource_path("runs", id), query={"workflow": workflow})
        )

    async def wait_for_run(
        self, id: str, *, timeout: Duration | None = None, workflow: str | None = None
    ) -> Run:
        """Waits for a run to finish and returns it with its `output`.

        After `timeout`, returns the unfinished run instead of raising, so check its `state`.
        """
        return Run.of(await self._wait_for("runs", id, {"workflow": workflow}, timeout))

    async def list_runs(
        self, filter: RunFilter = {}, *, page_size: int = 100
    ) -> AsyncIterator[Run]:
        """Lists workflow runs, newest first."""
        check_options(filter, RunFilter)
        async for page in self._pages("/v1/runs", filter, page_size):
            for item in page["runs"]:
                yield Run.of(item)

    async def list_run_steps(
        self,
        id: str,
        filter: StepFilter = {},
        *,
        page_size: int = 100,
        workflow: str | None = None,
    ) -> AsyncIterator[RunStep]:
        check_options(filter, StepFilter)
        async for page in self._pages(
            resource_path("runs", await self._run_id(id, workflow), "/steps"), filter, page_size
        ):
            for item in page["steps"]:
                yield RunStep.of(item)

    async def get_run_history(
        self, id: str, *, page_size: int = 100, workflow: str | None = None
    ) -> AsyncIterator[RunHistoryEntry]:
        """Lists a run's history entries, oldest first."""
        async for page in self._pages(
            resource_path("runs", await self._run_id(id, workflow), "/history"), {}, page_size
        ):
            for item in page["entries"]:
                yield RunHistoryEntry.of(item)

    async def update_run(
        self,
        id: str,
        *,
        delay: Duration | None = None,
        due: Instant | None = None,
        workflow: str | None = None,
    ) -> Rescheduled:
        """Changes a run's due time. Raises `TooLate` once the run has started."""
        body = _requests.to_wire({"delay": delay, "due": due})
        return Rescheduled.of(
            await self._request(
                "PATCH", resource_path("runs", id), body, query={"workflow": workflow}
            )
        )

    async def cancel_run(
        self,
        id: str,
        *,
        step: str | None = None,
        reason: str | None = None,
        workflow: str | None = None,
    ) -> RunCancelled:
        """Cancels a run, or one of its steps. Compensations and the `finally` step still run.

        Raises `TooLate` if the run or step has already finished with another outcome.
        """
        body = _requests.to_wire({"step": step, "reason": reason})
        return RunCancelled.of(await self._control_run(id, workflow, "/cancel", body))

    async def retry_run(
        self, id: str, *, step: str | None = None, workflow: str | None = None
    ) -> Retried:
        """Restarts a finished run.

        Reruns the failed, cancelled and compensated steps, `step` if given, and their dependents.
        """
        return Retried.of(
            await self._control_run(id, workflow, "/retry", _requests.to_wire({"step": step}))
        )

    async def cancel_runs(
        self, filter: RunFilter = {}, *, all: bool = False, dry_run: bool = False, wait: bool = True
    ) -> BulkChange:
        """Cancels the matching runs. See `cancel_tasks` for the options."""
        check_options(filter, RunFilter)
        return await self._bulk("/v1/runs/cancel", filter, all, dry_run, wait)

    async def retry_runs(
        self, filter: RunFilter = {}, *, all: bool = False, dry_run: bool = False, wait: bool = True
    ) -> BulkChange:
        """Retries the matching runs. See `cancel_tasks` for the options."""
        check_options(filter, RunFilter)
        return await self._bulk("/v1/runs/retry", filter, all, dry_run, wait)

    async def pause_run(self, id: str, *, workflow: str | None = None) -> Run:
        """Stops a run from starting new steps. Steps in progress continue."""
        return Run.of(await self._control_run(id, workflow, "/pause"))

    async def resume_run(self, id: str, *, workflow: str | None = None) -> Run:
        return Run.of(await self._control_run(id, workflow, "/resume"))

    async def signal_run(
        self, id: str, name: str, payload: Any = None, *, workflow: str | None = None
    ) -> None:
        """Sends a signal to a run. Only the first signal with a given name takes effect.

        The payload becomes the output of the step that waits for the signal, even if that step
        starts later.
        """
        await self._control_run(
            id, workflow, f"/signals/{quote(name, safe='')}", {"payload": payload}
        )

    async def approve_step(
        self, id: str, step: str, *, comment: str = "", workflow: str | None = None
    ) -> None:
        """Approves a step. Raises `Conflict` if the step is not waiting for approval yet."""
        await self._control_run(
            id, workflow, f"/steps/{quote(step, safe='')}/approve", {"comment": comment}
        )

    async def reject_step(
        self, id: str, step: str, *, comment: str = "", workflow: str | None = None
    ) -> None:
        """Fails a step that is waiting for approval."""
        await self._control_run(
            id, workflow, f"/steps/{quote(step, safe='')}/reject", {"comment": comment}
        )

    async def complete_step(
        self, token: str, *, output: Any = None, error: str | None = None
    ) -> None:
        """Completes the step that is waiting for this token, or fails it if `error` is given."""
        await self._request(
            "POST",
            "/v1/runs/complete",
            _requests.to_wire({"token": token, "output": output, "error": error}),
        )

    async def get_bulk_change(self, id: str) -> BulkChange:
        return BulkChange.of(await self._request("GET", resource_path("bulk", id)))

    async def stop_bulk_change(self, id: str) -> BulkChange:
        """Stops a bulk change. Changes that it has already made are not undone."""
        return BulkChange.of(
            await self._request("POST", resource_path("bulk", id, "/stop"), idempotent=True)
        )

    async def get_clock(self) -> datetime:
        """Returns the time of a node that was started with `boomerang dev --virtual-clock`."""
        return parse_timestamp((await self._request("GET", "/v1/clock"))["now"])

    async def advance_clock(
        self,
        *,
        by: Duration | None = None,
        to: Instant | None = None,
        timeout: Duration = "1m",
    ) -> datetime:
        """Moves a virtual clock forward, and returns the new time. Pass either `by` or `to`.

        Returns once everything that was due on the way has been delivered.

        timeout: how long those deliveries may take in real time, at most 1 h. After that, the
            clock keeps the time that it has reached, and the call raises `Conflict`.
        """
        body = _requests.to_wire(
            {"by": None if by is None else duration_to_wire(by, "by"), "to": to, "timeout": timeout}
        )
        wait = to_seconds(timeout, "timeout")
        response = await self._request("POST", "/v1/clock/advance", body, wait=wait)
        return parse_timestamp(response["now"])

    async def _bulk(
        self,
        path: str,
        filter: Mapping[str, Any],
        all: bool,
        dry_run: bool,
        wait: bool,
        force: bool = False,
    ) -> BulkChange:
        wire = _requests.filter_to_wire(filter)
        if isinstance(wire.get("label"), str):
            wire["label"] = [wire["label"]]
        body = {"filter": wire, "all": all, "dry_run": dry_run}
        if force:
            body["force"] = True
        headers = {"Idempotency-Key": str(uuid.uuid4())}
        change = BulkChange.of(
            await self._request("POST", path, body, headers=headers, idempotent=True)
        )
        while wait and change.state == "running":
            await asyncio.sleep(_BULK_POLL_SECONDS)
            change = await self.get_bulk_change(change.id)
        return change

    async def _run_id(self, id: str, workflow: str | None) -> str:
        """Resolves a key once, so that all pages of a list belong to the same run."""
        return (await self.get_run(id, workflow=workflow)).id if is_key(id) else id

    async def _control_run(
        self, id: str, workflow: str | None, suffix: str, body: object | None = None
    ) -> Any:
        path = resource_path("runs", id, suffix)
        return await self._request("POST", path, body, query={"workflow": workflow})

    async def _wait_for(
        self, kind: str, id: str, query: Mapping[str, Any], timeout: Duration | None
    ) -> Any:
        deadline = math.inf if timeout is None else monotonic() + to_seconds(timeout, "timeout")
        while True:
            item = await self._long_poll(resource_path(kind, id), query, deadline)
            if item["state"] in ("succeeded", "failed", "cancelled") or monotonic() >= deadline:
                return item
            # Keep waiting for this item, even if another one takes its key.
            id = item["id"]

    async def _long_poll(self, path: str, query: Mapping[str, Any], deadline: float) -> Any:
        wait = max(LONG_POLL_SECONDS_MIN, len(self._long_polls) * _LONG_POLL_SECONDS_PER_WAIT)
        wait = max(0.0, min(wait, _LONG_POLL_SECONDS_MAX, deadline - monotonic()))
        # Unlike a counter, a set needs no lock.
        self._long_polls.add(call := object())
        try:
            return await self._request(
                "GET", path, query={**query, "wait": f"{math.ceil(wait * 1_000)}ms"}, wait=wait
            )
        finally:
            self._long_polls.remove(call)

    async def _create(
        self, kind: str, item: Mapping[str, Any], traceparent: str | None = None
    ) -> Created:
        headers = _tracing.request_headers()
        if traceparent:
            headers["traceparent"] = traceparent
            format_headers(headers)  # Raises if the value is invalid.
        return Created.of(
            await self._coalesce(
                Group(kind, _requests.queue_of(item), tuple(headers.items())), item
            )
        )

    async def _record_steps(self, id: str, token: str, steps: Sequence[Mapping[str, Any]]) -> Any:
        return await self._coalesce(
            Group("steps", None, ()), {"job_id": id, "token": token, "steps": steps}
        )

    async def _coalesce(self, group: Group, item: Mapping[str, Any]) -> Any:
        body = _requests.encode(item)
        attempts = self._attempts(idempotent=True, redirects=self._redirects)
        coalescer = self._coalescer
        # The calls of a parent process or of another event loop make no progress here.
        if coalescer is None or coalescer.runtime != AsyncRuntime.current():
            coalescer = self._coalescer = AsyncCoalescer()
        outcome = await coalescer.submit(self, group, item, body, attempts)
        # The outcome is a result, an error, or `None` if the item needs a request of its own.
        while not isinstance(outcome, dict):
            if outcome:
                await asyncio.sleep(attempts.retry_delay(outcome))
            # A request for each item would worsen an overload.
            if isinstance(outcome, Overloaded) and not attempts.outcome_unknown:
                outcome = await coalescer.submit(self, group, item, body, attempts)
                continue
            try:
                return await send_alone(self, group, body, attempts)
            except BoomerangError as error:
                outcome = error
        return outcome

    async def _create_all(
        self, kind: str, items: Iterable[Mapping[str, Any]]
    ) -> list[Created | BoomerangError]:
        results: dict[int, Created | BoomerangError] = {}
        items = list(items)
        for queue, positions, batch in _requests.batches(items):
            slot = slot_of(items[positions[len(positions) // 2]])
            try:
                results.update(zip(positions, await self._create_batch(kind, queue, batch, slot)))
            except InvalidRequest as error:
                raise _requests.map_batch_index(error, positions) from None
        return [results[position] for position in range(len(results))]

    async def _create_batch(
        self, kind: str, queue: str | None, batch: list[bytes], slot: int | None
    ) -> list[Created | BoomerangError]:
        async def send(items: list[bytes]) -> list[Created | BoomerangError]:
            # Never ask for a redirect: the items can belong to shards with different leaders.
            target = self._target(f"/v1/{kind}/batch")
            request_attempts = self._attempts(idempotent=True)
            outdated = request_attempts.route_batch(kind, queue, slot)
            body = _requests.batch_body(kind, queue, items, outdated is not None)
            response = await self._retry(
                request_attempts, "POST", target, body, _tracing.request_headers()
            )
            if outdated:
                outdated.leaders = response.get("leaders", ())
            sent = map(_requests.batch_result, response["results"])
            return [
                request_attempts.reconcile(result) if isinstance(result, BoomerangError) else result
                for result in sent
            ]

        # Each item's last response decides whether to retry it. Its result reflects all attempts.
        latest = await send(batch)
        results = list(latest)
        attempts = self._attempts(idempotent=True)
        while True:
            retryable = [
                (index, error) for index, error in enumerate(latest) if isinstance(error, RETRYABLE)
            ]
            if not retryable:
                return results
            try:
                first = retryable[0][1]
                # The node's own error decides on the backoff, even if it was reconciled.
                await asyncio.sleep(
                    attempts.retry_delay(
                        first.__cause__ if isinstance(first.__cause__, BoomerangError) else first
                    )
                )
            except BoomerangError:
                # The call has timed out.
                return results
            try:
                retried = await send([batch[index] for index, _ in retryable])
            except BoomerangError as error:
                for index, _ in retryable:
                    results[index] = _requests.after_retry(results[index], error)
                return results
            for (index, _), result in zip(retryable, retried):
                latest[index] = result
                results[index] = _requests.after_retry(results[index], result)

    async def _pages(
        self, path: str, filter: Mapping[str, Any], page_size: int
    ) -> AsyncIterator[Any]:
        wire = {**_requests.filter_to_wire(filter), "limit": page_size}
        while True:
            page = await self._request("GET", path, query=wire)
            yield page
            if page.get("next") is None:
                return
            wire["cursor"] = page["next"]

    async def _request(
        self,
        method: str,
        path: str,
        body: object | None = None,
        *,
        query: Mapping[str, Any] = {},
        headers: Mapping[str, str] = {},
        idempotent: bool = False,
        claim: Claim | None = None,
        wait: float = 0.0,
        single_attempt_timeout: float | None = None,
        traffic: Traffic = "calls",
    ) -> Any:
        """Sends a request with retries and returns the decoded response body.

        body: a JSON value, or bytes that are already encoded.
        idempotent: the request is safe to repeat as it is. Implied for a GET, state change or
            claim.
        wait: seconds that the node may long-poll, added to the timeouts.
        single_attempt_timeout: if set, limits the call to this many seconds, and to the retries
            that need no backoff. For callers that have their own retry loop.
        """
        content = (
            b"" if body is None else body if isinstance(body, bytes) else _requests.encode(body)
        )
        target = self._target(path, query)
        if wait:
            traffic = "polls"
        is_state_change = changes_state(method, path)
        if is_state_change or claim:
            headers = {
                **headers,
                "Boomerang-Request-Id": claim.id if claim else secrets.token_hex(16),
            }
            idempotent = True
        attempts = self._attempts(
            idempotent=idempotent or method == "GET", redirects=self._redirects, wait=wait
        )
        attempts.claim = claim
        if is_state_change:
            attempts.deadline = min(attempts.deadline, monotonic() + _STATE_CHANGE_SECONDS_MAX)
        if single_attempt_timeout is None:
            # Single attempts are a worker's polls and heartbeats, which would clutter the trace.
            headers = {**_tracing.request_headers(), **headers}
        else:
            attempts.limit_to_one_attempt(single_attempt_timeout)
        return await self._retry(attempts, method, target, content, headers, traffic)

    async def _retry(
        self,
        attempts: Attempts,
        method: str,
        target: str,
        body: bytes,
        headers: Mapping[str, str],
        traffic: Traffic = "calls",
    ) -> Any:
        while True:
            try:
                return await self._attempt(attempts, method, target, body, headers, traffic)
            except BoomerangError as error:
                delay = attempts.retry_delay(error)
            await asyncio.sleep(delay)

    async def _attempt(
        self,
        attempts: Attempts,
        method: str,
        target: str,
        body: bytes,
        headers: Mapping[str, str],
        traffic: Traffic = "calls",
        *,
        redirects: bool = True,
    ) -> Any:
        """Sends a request once, follows any redirects, and returns the decoded response body."""
        may_renew = True
        while True:
            prefer = {"Prefer": "redirect"} if redirects and attempts.prefers_redirect else {}
            all_headers = {**self._headers, **headers, **prefer}
            if attempts.claim and attempts.claim.is_repeat:
                all_headers["Boomerang-Repeat"] = "true"
            if self._key:
                all_headers["Authorization"] = await self._key.header(attempts.timeout)
            response = await self._http.request(
                method, attempts.url, target, all_headers, body, traffic, attempts
            )
            if response.status // 100 == 2:
                return _requests.decode(response) if response.body else None
            if response.status == 401 and self._key and may_renew:
                self._key.reject(all_headers["Authorization"])
                may_renew = False
            elif response.status == 307 and prefer:
                attempts.follow(response.headers.get("location", ""))
            else:
                raise _requests.error_from_response(response)

    async def _open_event_stream(
        self, attempts: Attempts, filter: EventFilter, after: str, may_renew: bool = True
    ) -> tuple[Response, AsyncConnection]:
        """Opens the server-sent event stream, starting after the event with ID `after`."""
        headers = {**self._headers, "Accept": "text/event-stream", "Last-Event-ID": after}
        if self._key:
            headers["Authorization"] = await self._key.header(attempts.timeout)
        target = self._target("/v1/events", _requests.filter_to_wire(filter))
        response, connection = await self._http.stream(
            attempts.url, target, headers, attempts.timeout
        )
        if response.status == 401 and self._key and may_renew:
            connection.socket.close()
            self._key.reject(headers["Authorization"])
            return await self._open_event_stream(attempts, filter, after, may_renew=False)
        return response, connection

    def _target(self, path: str, query: Mapping[str, Any] = {}) -> str:
        return (
            _requests.target(path, {**query, "namespace": self._namespace})
            if query
            else path + self._default_query
        )

    def _attempts(
        self, *, idempotent: bool, redirects: bool = False, wait: float = 0.0
    ) -> Attempts:
        return Attempts(
            self._nodes,
            idempotent=idempotent,
            timeout=self._timeout,
            attempt_timeout=self._attempt_timeout,
            hedge_delay=self._hedge_delay,
            wait=wait,
            redirects=redirects,
        )
