-- The tables of `boomerang postgres export`. A column has the name of the history feed's field.
-- There are no CHECK constraints, so that a newer server cannot block the export.

CREATE TABLE boomerang.history_tasks (
    namespace text NOT NULL,
    id text NOT NULL,
    task_id uuid NOT NULL,
    occurrence bigint NOT NULL,
    count bigint NOT NULL,
    recurring boolean NOT NULL,
    client text NOT NULL,
    name text,
    key text,
    labels jsonb NOT NULL,
    outcome text NOT NULL,
    attempt bigint NOT NULL,
    created timestamptz NOT NULL,
    due timestamptz,
    started timestamptz,
    finished timestamptz NOT NULL,
    error text,
    error_class text,
    http_status integer,
    PRIMARY KEY (namespace, id)
);
CREATE INDEX ON boomerang.history_tasks (finished);
CREATE INDEX ON boomerang.history_tasks (task_id);

CREATE TABLE boomerang.history_task_attempts (
    namespace text NOT NULL,
    id text NOT NULL,
    task_id uuid NOT NULL,
    occurrence bigint NOT NULL,
    client text NOT NULL,
    name text,
    key text,
    labels jsonb NOT NULL,
    outcome text NOT NULL,
    attempt bigint NOT NULL,
    created timestamptz NOT NULL,
    due timestamptz,
    started timestamptz,
    finished timestamptz NOT NULL,
    error text,
    error_class text,
    http_status integer,
    PRIMARY KEY (namespace, id)
);
CREATE INDEX ON boomerang.history_task_attempts (finished);
CREATE INDEX ON boomerang.history_task_attempts (task_id);

CREATE TABLE boomerang.history_dead_letters (
    namespace text NOT NULL,
    id text NOT NULL,
    dead_letter_id text NOT NULL,
    task_id uuid,
    job_id uuid,
    occurrence bigint,
    client text NOT NULL,
    name text,
    key text,
    labels jsonb NOT NULL,
    outcome text NOT NULL,
    attempt bigint NOT NULL,
    created timestamptz NOT NULL,
    due timestamptz,
    started timestamptz,
    finished timestamptz NOT NULL,
    error text,
    error_class text,
    http_status integer,
    PRIMARY KEY (namespace, id)
);
CREATE INDEX ON boomerang.history_dead_letters (finished);
CREATE INDEX ON boomerang.history_dead_letters (task_id);
CREATE INDEX ON boomerang.history_dead_letters (job_id);

CREATE TABLE boomerang.history_jobs (
    namespace text NOT NULL,
    id text NOT NULL,
    job_id uuid NOT NULL,
    queue text NOT NULL,
    priority bigint NOT NULL,
    task_id uuid,
    run_id uuid,
    client text NOT NULL,
    name text,
    key text,
    labels jsonb NOT NULL,
    outcome text NOT NULL,
    attempt bigint NOT NULL,
    created timestamptz NOT NULL,
    due timestamptz,
    started timestamptz,
    finished timestamptz NOT NULL,
    error text,
    worker text,
    exit_code integer,
    PRIMARY KEY (namespace, id)
);
CREATE INDEX ON boomerang.history_jobs (finished);
CREATE INDEX ON boomerang.history_jobs (job_id);

CREATE TABLE boomerang.history_job_attempts (LIKE boomerang.history_jobs INCLUDING INDEXES);

CREATE TABLE boomerang.history_runs (
    namespace text NOT NULL,
    id text NOT NULL,
    run_id uuid NOT NULL,
    workflow text NOT NULL,
    workflow_version bigint NOT NULL,
    client text NOT NULL,
    name text,
    key text,
    labels jsonb NOT NULL,
    outcome text NOT NULL,
    attempt bigint NOT NULL,
    created timestamptz NOT NULL,
    due timestamptz,
    started timestamptz,
    finished timestamptz NOT NULL,
    error text,
    PRIMARY KEY (namespace, id)
);
CREATE INDEX ON boomerang.history_runs (finished);
CREATE INDEX ON boomerang.history_runs (run_id);

CREATE TABLE boomerang.history_gaps (
    namespace text NOT NULL,
    id text NOT NULL,
    shard integer NOT NULL,
    reason text NOT NULL,
    count bigint,
    from_time timestamptz NOT NULL,
    until_time timestamptz NOT NULL,
    detected timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (namespace, id)
);

CREATE TABLE boomerang.history_cursors (
    namespace text PRIMARY KEY,
    -- Empty before the first page.
    cursor text NOT NULL DEFAULT '',
    complete_until timestamptz
);
