"""Runs the examples in the READMEs and in the guides."""

from __future__ import annotations

import re
import subprocess
import sys
import sysconfig
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
import sentry_sdk
from node import ADMIN, PASSWORD, TIMEOUT, environment, worker_command
from sentry_sdk.envelope import Envelope
from sentry_sdk.transport import Transport

from boomerang_sdk import App, AsyncContext, Boomerang, Context
from boomerang_sdk.testing import DevNode

ROOT = Path(__file__).resolve().parents[3]
GUIDE = "docs/guides/python.md"
PYTEST = ["-m", "pytest", "-p", "no:boomerang", "-p", "boomerang_sdk.pytest_plugin"]


def examples(path: str, heading: str) -> list[str]:
    section = (ROOT / path).read_text(encoding="utf-8").split(f"# {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```python\n(.*?)```", section, re.DOTALL)


def run_python(url: str, directory: Path, *arguments: str) -> str:
    run = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env=environment(url),
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    return run.stdout


def test_project_readme(node: str, tmp_path: Path) -> None:
    app, test = examples("README.md", "Your first job")
    (tmp_path / "app.py").write_text(app.replace('"2s"', '"100ms"'))
    (tmp_path / "test_app.py").write_text(test)
    # Once packages are published, only the second page installs from the clone.
    pages = "".join(
        (ROOT / page).read_text(encoding="utf-8")
        for page in ["README.md", "docs/getting-started.md"]
    )
    install = re.findall(r"```sh\n([^`]*\./sdk/python[^`]*)```", pages)[0]
    # hatchling and pytest come from this environment, not a registry. To pip, "0" means no
    # isolation.
    env = environment(node) | {
        "PYTHONPATH": sysconfig.get_path("purelib"),
        "PIP_NO_INDEX": "1",
        "PIP_NO_BUILD_ISOLATION": "0",
    }
    (tmp_path / "sdk").symlink_to(ROOT / "sdk")
    (tmp_path / "target").mkdir()
    (tmp_path / "target/debug").symlink_to(Path(env.pop("BOOMERANG_BIN")).parent)
    script = f"{install}python app.py; python -m pytest test_app.py >&2"
    output = subprocess.check_output(["sh", "-ec", script], cwd=tmp_path, env=env, text=True)
    assert output.endswith("Welcome, Ada!\nsubscribed\n")


def test_readme(node: str, tmp_path: Path) -> None:
    (tmp_path / "hello.py").write_text(
        examples("sdk/python/README.md", "Boomerang for Python")[0].replace('"3s"', '"100ms"')
    )
    with worker_command(node, tmp_path, "hello:app"):
        assert run_python(node, tmp_path, "hello.py") == "hello, future me\n"


def test_first_job_and_its_test(node: str, tmp_path: Path) -> None:
    shop, producer = examples(GUIDE, "Your first job")
    (tmp_path / "shop.py").write_text(shop)
    (tmp_path / "test_shop.py").write_text(examples(GUIDE, "Testing")[0])
    with worker_command(node, tmp_path, "shop:app"):
        assert run_python(node, tmp_path, "-c", producer) == "shipped with receipt-17\n"
    assert "1 passed" in run_python(node, tmp_path, *PYTEST)


def test_celery_guide(node: str, tmp_path: Path) -> None:
    shop, producer = examples("docs/guides/celery.md", "Change the broker")
    (tmp_path / "shop.py").write_text(
        shop.replace("127.0.0.1:9974", f"admin:{PASSWORD}@{node.removeprefix('http://')}")
    )
    # The tests use the source tree, so write the entry point that installing the SDK would write.
    project = (ROOT / "sdk/python/pyproject.toml").read_text()
    entry_point = (
        project.split('[project.entry-points."kombu.serializers"]\n')[1]
        .splitlines()[0]
        .replace('"', "")
    )
    metadata = tmp_path / "boomerang_sdk-0.dist-info"
    metadata.mkdir()
    (metadata / "entry_points.txt").write_text(f"[kombu.serializers]\n{entry_point}\n")
    run_python(node, tmp_path, "-c", producer)
    with Boomerang(node, **ADMIN) as client:
        jobs = client.list_jobs({"queue": "celery"})
        assert sorted((job.name, job.state) for job in jobs) == [
            ("shop.remind", "queued"),
            ("shop.remind", "scheduled"),
        ]


def shop_with(*headings: str) -> dict[str, Any]:
    """Returns the variables of the guide's first example, and of those in these sections."""
    shop: dict[str, Any] = {}
    blocks = [examples(GUIDE, heading)[0] for heading in ("Your first job", *headings)]
    for code in blocks:
        exec(compile(code, GUIDE, "exec", dont_inherit=True), shop)
    return shop


def test_declaration_schedule_and_failure_hook(boomerang_node: DevNode) -> None:
    shop = shop_with("Declare without a handler", "Schedule a job", "Handle failures")
    client = boomerang_node.client
    order = shop["Order"](17, Decimal("9.90"))

    def log_of(handler: str) -> str:
        job = next(client.list_jobs({"handler": handler}))
        return "".join(chunk.text for chunk in client.read_job_log(job.id))

    with boomerang_node.serve(shop["app"]):
        invoice = shop["invoice"].enqueue(order)
        invoice.signal(shop["refunded"], Decimal("0.90"))
        assert invoice.result(timeout="1m") == "total: 9.00"
        shop["reserve"].enqueue(order).cancel()
        boomerang_node.advance("1d")
    assert "report for europe, due 2" in log_of("report")
    assert log_of("release") == "releasing order 17: cancelled\n"


@pytest.mark.boomerang_node(replay=False)
def test_sentry_recipe(boomerang_node: DevNode) -> None:
    app: App = shop_with("Middleware")["app"]
    events: list[Any] = []

    class Capture(Transport):
        def capture_envelope(self, envelope: Envelope) -> None:
            events.extend(filter(None, [envelope.get_event()]))

    def decline() -> None:
        raise ConnectionError("declined")

    @app.job(retry={"attempts": 2})
    def crash(ctx: Context, _: None) -> None:
        raise KeyError("boom")

    @app.job(retry={"attempts": 1})
    async def pay(ctx: AsyncContext, _: None) -> None:
        sentry_sdk.set_tag("card", "visa")
        await ctx.with_retry({"attempts": 3}).step("charge", decline)

    sentry_sdk.init("http://key@127.0.0.1/1", transport=Capture, auto_enabling_integrations=False)
    try:
        with boomerang_node.serve(app, concurrency=2):
            jobs = [job.enqueue(None, labels={"tenant": "acme"}) for job in (crash, pay)]
            boomerang_node.advance("1h")
    finally:
        sentry_sdk.get_global_scope().set_client(None)

    def reported(**tags: str) -> list[tuple[str, str]]:
        return [
            (event["level"], event["exception"]["values"][-1]["type"])
            for event in events
            if event["tags"] == {"tenant": "acme", **tags}
        ]

    assert len(events) == 5
    assert reported(job=jobs[0].id, handler="crash") == [
        ("warning", "KeyError"),
        ("error", "KeyError"),
    ]
    assert reported(job=jobs[1].id, handler="pay", card="visa") == [
        *[("warning", "ConnectionError")] * 2,
        ("error", "StepFailed"),
    ]


def test_recipes(boomerang_node: DevNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BOOMERANG_URL", boomerang_node.url)
    path = ROOT / "docs/guides/recipes.md"
    recipes: dict[str, Any] = {"send_mail": print}
    for code in re.findall(r"```python\n(.*?)```", path.read_text(encoding="utf-8"), re.DOTALL):
        exec(compile(code, path, "exec", dont_inherit=True), recipes)
    with recipes["app"].client, boomerang_node.serve(recipes["app"]):
        recipes["test_trial_ends_after_14_days"](boomerang_node)


def test_client_receives_its_webhook(node: str, tmp_path: Path) -> None:
    program = examples(GUIDE, "The client")[0]
    # Adapt the example to use the test node, a free port and a shorter delay.
    for original, replacement in [
        ("Boomerang()", f"Boomerang({node!r}, client='admin', password={PASSWORD!r})"),
        ('"127.0.0.1", 9000', '"127.0.0.1", 0'),
        ('"http://127.0.0.1:9000"', 'f"http://127.0.0.1:{server.server_port}"'),
        ('delay="3s"', 'delay="100ms"'),
    ]:
        assert original in program, f"the example no longer contains {original}:\n{program}"
        program = program.replace(original, replacement)
    assert run_python(node, tmp_path, "-c", program) == "hello, future me\n"
